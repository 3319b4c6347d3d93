"""Compare decentralized training across two ranks with Decent-DP (AWC) or torchft (DiLoCo), in float64 on the CPU.

Both sides train the same model on the same batches. The script prints the largest difference of a weight and fails if
it exceeds `TOLERANCE`. Install the peers in a separate folder, because torchft needs an older OpenTelemetry than W&B:

    pip install --target /tmp/peers --no-deps decent-dp==0.2.3 torchft==0.2.0
    pip install --target /tmp/peers loguru opentelemetry-sdk==1.39.0 opentelemetry-exporter-otlp-proto-http==1.39.0
    PYTHONPATH=/tmp/peers torchrun --nproc-per-node=2 -m scripts.compare_peers torchft

torchft's servers listen on all interfaces. On a shared network, run the script in a private network namespace.
"""

import argparse
from collections.abc import Iterable, Sequence
from importlib.metadata import version

import torch
import torch.distributed as dist
from torch import Tensor, nn

from llama_c4.data.batch import Batch
from llama_c4.run.build import build_engine, build_exact_runtime, build_run_model
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from llama_c4.runtime.distributed.ranks import Ranks, init_distributed
from llama_c4.trainer.decentralized.packed_ranks import DistributedPackedEngine

TOLERANCE = 1e-12
NUM_UPDATES = 50
LOCAL_STEPS = 5
LR = 0.003
BETAS = (0.9, 0.98)
WEIGHT_DECAY = 0.1
VOCAB_SIZE = 64
CONTEXT_LENGTH = 16
BATCH_SIZE = 2
OVERRIDES = (
    *("model=tiny", f"model.vocab_size={VOCAB_SIZE}", f"model.context_length={CONTEXT_LENGTH}", "model.num_layers=2"),
    *("model.hidden_size=16", "model.num_heads=2", "model.intermediate_size=32", "data=markov"),
    *("runtime=cpu", "runtime.precision=float64", "runtime.compile=false", "topology.num_workers=2"),
    *(f"optim.lr={LR}", f"optim.beta1={BETAS[0]}", f"optim.beta2={BETAS[1]}", f"optim.weight_decay={WEIGHT_DECAY}"),
    "optim.grad_clip=null",  # Decent-DP clips each bucket separately
    f"training.batch_tokens={2 * BATCH_SIZE * CONTEXT_LENGTH}",
    *(f"training.total_updates={NUM_UPDATES}", f"training.epoch_updates={NUM_UPDATES}"),
)


def build_adamw(named_parameters: Iterable[tuple[str, Tensor]]) -> torch.optim.AdamW:
    """Build torch's AdamW with our default of no weight decay on vectors."""
    groups = []
    for _, parameter in named_parameters:
        weight_decay = WEIGHT_DECAY if parameter.dim() > 1 else 0.0
        groups.append({"params": [parameter], "weight_decay": weight_decay})
    return torch.optim.AdamW(groups, lr=LR, betas=BETAS)


def compute_loss(model: nn.Module, text: Tensor) -> Tensor:
    """Compute the mean next-token loss of `text`, [B, T + 1]."""
    logits = model(text[:, :-1])  # [B, T, V]
    return nn.functional.cross_entropy(logits.flatten(0, 1), text[:, 1:].flatten())


def train_with_decent_dp(model: nn.Module, texts: Sequence[Tensor], ranks: Ranks) -> None:
    """Train with Decent-DP, whose backward hooks mix and step."""
    from decent_dp.ddp import DecentralizedDataParallel

    wrapper = DecentralizedDataParallel(model, build_adamw, topology="one-peer-exp")
    for text in texts:
        compute_loss(wrapper, text).backward()
    dist.barrier()  # the last backward pass started another exchange


def train_with_torchft(model: nn.Module, texts: Sequence[Tensor], ranks: Ranks) -> None:
    """Train with torchft's DiLoCo. Each rank is a replica group, and rank 0 hosts the lighthouse."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=ranks.size) if ranks.is_rank_zero else None
    port = ranks.broadcast(lighthouse and lighthouse.address().rpartition(":")[2])
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=ranks.size,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr="127.0.0.1",
        store_port=store.port,
        lighthouse_addr=f"http://127.0.0.1:{port}",
        replica_id=str(ranks.rank),
        hostname="127.0.0.1",
        init_sync=False,
    )
    inner = build_adamw(model.named_parameters())
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    with DiLoCo(manager, [model], inner, outer, sync_every=LOCAL_STEPS, pin_memory=False):
        for text in texts:
            inner.zero_grad()
            compute_loss(model, text).backward()
            inner.step()
    dist.barrier()
    manager.shutdown(wait=False)
    if lighthouse is not None:
        lighthouse.shutdown()


PEERS = {
    "decent-dp": (train_with_decent_dp, ("topology=packed4_awc_reciprocal",)),
    "torchft": (train_with_torchft, ("topology=diloco", f"topology.local_steps={LOCAL_STEPS}")),
}
"""Package → the function that trains with it, and our overrides for the same algorithm."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("peer", choices=PEERS)
    peer = parser.parse_args().peer
    ranks = init_distributed()
    if ranks.size != 2:
        parser.error(f"expected 2 ranks, got {ranks.size}; start the script with torchrun --nproc-per-node=2")
    train_with_peer, overrides = PEERS[peer]
    config = compose_config([*overrides, *OVERRIDES])
    runtime = build_exact_runtime(config, ranks=ranks)
    plan = build_run_plan(config)
    generator = torch.Generator().manual_seed(ranks.rank)
    texts = torch.randint(VOCAB_SIZE, (NUM_UPDATES, BATCH_SIZE, CONTEXT_LENGTH + 1), generator=generator).unbind()

    engine = build_engine(config, runtime, plan)
    assert isinstance(engine, DistributedPackedEngine)
    initial = {name: tensor.clone() for name, tensor in engine.worker_weights(ranks.rank).items()}
    for index, text in enumerate(texts):
        tokens = text[None, :, :-1].contiguous()  # [1 worker, B, T]
        targets = text[None, :, 1:].contiguous()
        engine.accumulate(Batch(tokens, targets, targets.numel()), plan.update(index))
        engine.apply(LR, plan.update(index))
    ours = engine.worker_weights(ranks.rank)

    model = build_run_model(config, runtime)
    model.load_state_dict(initial)
    train_with_peer(model, texts, ranks)

    differences = []
    for name, peer_weight in model.state_dict().items():
        from_ours = (ours[name] - peer_weight).abs().max()
        from_initial = (initial[name] - peer_weight).abs().max()
        differences.append([from_ours, from_initial])
    largest = torch.tensor(differences, dtype=torch.float64).amax(dim=0)
    dist.all_reduce(largest, op=dist.ReduceOp.MAX)
    difference, change = largest.tolist()
    if ranks.is_rank_zero:
        print(
            f"{peer} {version(peer)}, torch {torch.__version__}: after {NUM_UPDATES} updates the weights differ by at "
            f"most {difference:.1e}; training changed them by up to {change:.2g}"
        )
    ranks.close()
    return 0 if difference <= TOLERANCE else 1


if __name__ == "__main__":
    raise SystemExit(main())
