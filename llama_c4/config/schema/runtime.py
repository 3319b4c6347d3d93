"""The `runtime` section: seeds, precision, devices and kernels."""

from typing import Literal

from llama_c4.config.schema.base import Seed, frozen, machine, observation, recipe


@frozen
class RuntimeConfig:
    seed: Seed | tuple[Seed, ...] = recipe(tags={"per_run"})
    """Seed of the weight initialization and the data order. With topology.streams=separate, a list with one seed per
    worker.
    """
    data_seed: Seed | None = recipe(before=None, tags={"per_run"})
    """Separate seed for the data order. null uses runtime.seed."""
    precision: Literal["auto", "fastest", "float32", "bfloat16", "float64"] = recipe()
    """Compute precision. bfloat16 is mixed precision: autocast with float32 parameters. auto selects bfloat16 on GPUs
    that support it, and float32 otherwise. fastest also selects it on CPUs with bfloat16 instructions. With either, a
    run resumes in its checkpoint's precision.
    """
    deterministic: bool = recipe()
    """Use only deterministic algorithms, with reference attention, the plain optimizer kernel and no compilation."""
    device: Literal["auto", "cpu", "cuda"] = machine(tags={"not_inherited"})
    """Device to compute on. auto uses CUDA if it is available. Training requires it in a job that reserved a GPU."""
    compile: bool | Literal["auto"] = machine(tags={"not_inherited"})
    """Use torch.compile for full-size micro-batches. auto compiles on CUDA if the compiler works."""
    compile_mode: Literal["default", "reduce-overhead", "max-autotune", "max-autotune-no-cudagraphs"] = machine(
        tags={"not_inherited"}
    )
    """The `mode` argument of torch.compile."""
    cuda_graph: bool | Literal["auto"] = machine(before=False, tags={"not_inherited"})
    """Capture updates as CUDA graphs and replay them. auto does so when kernel launches on the host would be the
    bottleneck: up to 16,384 tokens per forward pass. Not yet tested on a GPU.
    """
    attention: Literal["auto", "flash", "cudnn", "efficient", "flex", "math", "reference"] = machine(
        tags={"same_on_ranks"}
    )
    """Attention backend. flash, cudnn, efficient and math select PyTorch's SDPA kernels. flex is compiled
    FlexAttention, which skips masked blocks. reference is an explicit, twice-differentiable implementation. Selecting
    an unavailable backend is an error.
    """
    loss: Literal["auto", "plain", "chunked"] = machine(tags={"same_on_ranks"})
    """Cross-entropy implementation. chunked saves memory by never materializing all logits. auto selects it on a
    CPU, and on a GPU if the float32 logits would exceed 1 GiB, unless the run has auxiliary losses.
    """
    optimizer_kernel: Literal["auto", "fused", "foreach", "plain"] = machine(tags={"same_on_ranks"})
    """Optimizer implementation: fused (AdamW only), foreach (multi-tensor operations) or plain (a per-tensor loop)."""
    fit_micro_batch: bool = machine(before=False)
    """Reduce training.micro_batch_size automatically if it does not fit in the GPU's or the host's memory. Setting
    the micro-batch size explicitly turns this off, unless fit_micro_batch is also given on the command line.
    """
    recompute: bool = machine(before=False)
    """Activation checkpointing: store only the activations between layers and recompute the rest in the backward pass.
    Saves memory at the cost of compute.
    """
    batch_workers: bool | Literal["auto"] = machine(before=True)
    """Run all packed workers in one pass with batched matmuls, which keeps all their activations in memory. false runs
    them one after another. auto batches them only on a GPU with enough memory.
    """
    processes: int = machine(gt=0, le=1024, before=1, tags={"not_inherited"})
    """Number of data-parallel processes to start on this machine, each with one GPU or a share of the CPU cores. Not
    needed with torchrun or srun, which start the processes themselves and also support multi-node training.
    """
    timeout_minutes: float = machine(gt=0, le=1440, before=10.0, default=10.0, tags={"same_on_ranks"})
    """With several ranks, end the run if a rank does not respond or training makes no progress for this long.
    Compilation, checkpoints and rank 0's measurements may take longer.
    """
    sync_every: int = machine(gt=0, before=10, default=10, tags={"same_on_ranks"})
    """Packed workers on several ranks wait for each other only after this many updates and at each evaluation.
    Stops and recovery checkpoints happen there.
    """
    threads: int | None = machine(gt=0, le=1024, tags={"not_inherited"})
    """Number of PyTorch CPU threads. null uses all cores available to the process."""
    tuned_for: str | None = machine(min_length=1, before=None, tags={"not_inherited"})
    """The machine and recipe for which `llama-c4 benchmark` tuned these settings. Using the settings on another machine
    or with another recipe is an error.
    """
    allocator: Literal["auto", "retain", "default"] = machine(tags={"not_inherited"})
    """CPU memory allocator policy. retain keeps freed heap pages, which avoids page faults. auto selects retain on
    CPUs, except in calls of the Python API.
    """
    ignore_hf_fields: tuple[str, ...] = observation(before=[], default=(), tags={"not_inherited"})
    """Unknown fields to accept in the config.json of a Hugging Face model, because they do not affect the logits."""
