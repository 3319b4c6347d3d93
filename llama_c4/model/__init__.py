"""The Llama and speedrun models, their kernels, generation, and cost estimates."""
