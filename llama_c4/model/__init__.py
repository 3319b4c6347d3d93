"""The Llama and NanoGPT speedrun models, their kernels, text generation, and FLOP and memory estimates."""
