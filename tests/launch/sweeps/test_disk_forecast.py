"""The disk forecast against the files of real runs."""

from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.run.checks.disk_space import estimate_disk_bytes, estimate_dynamics_bytes
from llama_c4.run.compose import compose_config
from tests.micro_run import micro_overrides
from tests.tiers import release_after_first_case

# Wide enough for tensors to outweigh file headers.
RUN = "model.hidden_size=128 model.intermediate_size=512 training.total_tokens=512 training.epoch_tokens=256"
EPOCHS = "training.checkpoint_policy=interval training.checkpoint_every_epochs=1"
FILES = "dynamics.gradients=1 dynamics.updates=2 training.checkpoint_policy=none"


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        EPOCHS,
        f"{EPOCHS} runtime.precision=float64",
        f"{EPOCHS} topology=packed4_awc training.micro_batch_size=2",
        *(f"optim={name}" for name in ("sgd", "nesterov", "accum_adamw", "muon")),
        *(f"optim={name} optim.rescaled_from=1194" for name in ("normuon", "anvil")),
        f"{FILES} dynamics.stored_dtype=float32",
        f"{FILES} dynamics.files_without=[embedding.weight,layers.0.ffn.w_up.weight,layers.0.attention.wq.weight,"
        "layers.0.ffn_norm.weight,layers.0.attention_norm.weight,norm.weight]",
    ],
)
def test_forecast_matches_the_files_of_a_run(settings: str, micro_cache: Path, tmp_path: Path) -> None:
    overrides = [*micro_overrides(micro_cache, tmp_path), *RUN.split(), *settings.split(), "logging.progress=off"]
    assert main(["train", *overrides]) == 0
    written = sum(path.stat().st_size for path in tmp_path.rglob("*") if path.is_file())
    assert estimate_disk_bytes(compose_config(overrides)) == pytest.approx(written, rel=0.05)


def test_the_published_archive_leaves_out_the_value_embeddings() -> None:
    config = compose_config(["experiment=speedrun_full_batch", "dynamics.token_losses=null"])
    stored = 261_799_411 - 4 * 50_304 * 768
    assert estimate_dynamics_bytes(config) == 350 * 2 * 2 * stored  # a gradient and an update in bfloat16
