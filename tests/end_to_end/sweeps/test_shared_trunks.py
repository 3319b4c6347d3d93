"""A WSD run that starts from a shorter run's trunk equals the same run from scratch, bit for bit."""

import json
import shutil
import signal
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.run import shared_trunk, trunk_rules
from llama_c4.run.compose import compose_config
from llama_c4.run.pack import PackJob
from llama_c4.run.preparation import run_preparation
from llama_c4.run.train import run_training
from tests.command_line import Command, Start
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records, train_pack
from tests.end_to_end.sweeps.trunks import ANY_SOURCE, LONG, MIDDLE, SHORT, WSD, overrides, read_attempts, read_start
from tests.micro_run import text_overrides
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

SCRATCH = "training.share_trunk=false"
"""For runs in several processes, each of which hashes the source: a developer may edit it during the test."""


def train_run(cache: Path, runs: Path, budget: int, *extra: str, stop_at: int | None = None) -> Path:
    config = compose_config(overrides(cache, runs, budget, *extra))
    assert run_training(config, stop=StopAt(stop_at)) == (0 if stop_at is None else 75)
    return runs / str(config.run.name)


def assert_same_run(run: Path, reference: Path) -> None:
    assert records(run) == records(reference)
    assert_same(final_parts(run), final_parts(reference))
    results = [json.loads((folder / "result.json").read_text()) for folder in (run, reference)]
    assert len({(result["loss"], result["recipe_identity"], result["best"]["loss"]) for result in results}) == 1
    # Comparisons pair runs by these digests.
    starts = [read_attempts(folder)[0] for folder in (run, reference)]
    assert len({(start["initial_weights"], start["blocks"]) for start in starts}) == 1


@pytest.fixture(scope="module")
def scratch(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The long run, trained from scratch."""
    return train_run(micro_cache, tmp_path_factory.mktemp("scratch"), LONG, SCRATCH)


@pytest.fixture(scope="module")
def short_original(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return train_run(micro_cache, tmp_path_factory.mktemp("short"), SHORT)


@pytest.fixture
def short(short_original: Path, tmp_path: Path) -> Path:
    """The finished short run, in `tmp_path`."""
    return shutil.copytree(short_original, tmp_path / short_original.name)


@release_after_first_case
@pytest.mark.parametrize(
    ("variant", "shared_updates"),
    [
        ([], (5, 8)),
        (["topology=packed4_awc", "training.epoch_boundary=whole_updates", "training.micro_batch_size=2"], (5, 8)),
        (
            [
                "topology=adaptive_consensus",
                "topology.adaptive_consensus.start_frac=0.5",
                "training.micro_batch_size=2",
            ],
            (4, 6),
        ),
        (["optim=muon", "training.epoch_tokens=400", "lr_schedule.decay_fraction=0"], (9, 14)),
    ],
    ids=["sync", "packed", "adaptive consensus", "muon, short updates, no decay"],
)
def test_a_killed_sweep_shares_its_trunks_and_equals_training_from_scratch(
    micro_cache: Path, tmp_path: Path, start: Start, variant: list[str], shared_updates: tuple[int, int]
) -> None:
    runs = tmp_path / "runs"
    sweep = ["-m", *overrides(micro_cache, runs, f"{LONG},{SHORT},{MIDDLE}", *variant), ANY_SOURCE]
    # The first kill comes right after the short run has saved its trunk, the second after the long run adopted one.
    for marker in (runs / f"h{SHORT}" / "trunk.pt", runs / f"h{LONG}" / "lineage.jsonl"):
        process = start(*sweep, pauses_at=marker)
        process.wait_until_paused()
        process.send_signal(signal.SIGKILL)
        assert process.wait() == -signal.SIGKILL
    assert [read_start(runs / f"h{budget}") for budget in (SHORT, MIDDLE, LONG)] == [
        (None, 0),
        (f"h{SHORT}", shared_updates[0]),
        (f"h{MIDDLE}", shared_updates[1]),
    ]
    shutil.rmtree(runs / f"h{SHORT}")
    shutil.move(runs / f"h{MIDDLE}", tmp_path)
    long = train_run(micro_cache, runs, LONG, *variant)
    assert [attempt["update"] for attempt in read_attempts(long)] == [shared_updates[1]] * 2
    assert_same_run(long, train_run(micro_cache, tmp_path / "scratch", LONG, *variant, SCRATCH))


def test_a_run_stopped_around_the_end_of_its_trunk_still_saves_it(
    micro_cache: Path, tmp_path: Path, scratch: Path
) -> None:
    config = compose_config(overrides(micro_cache, tmp_path, SHORT, "evaluation.full_at_end=false"))
    assert any(run_training(config, stop=StopAt(5)) == 0 for _ in range(15))
    long = train_run(micro_cache, tmp_path, LONG)
    assert read_start(long) == (f"h{SHORT}", 5) and len(read_attempts(tmp_path / f"h{SHORT}")) > 4
    assert_same_run(long, scratch)


def test_a_pack_shares_trunks_even_if_only_some_runs_have_one(micro_cache: Path, tmp_path: Path) -> None:
    def train_lanes(runs: Path, budget: int, lrs: list[float], *extra: str, stop_at: int | None = None) -> set[int]:
        lanes = [overrides(micro_cache, runs, budget, f"optim.lr={lr}", f"run.name={budget}-{lr}") for lr in lrs]
        jobs = [PackJob(str(i), compose_config([*lane, *extra])) for i, lane in enumerate(lanes)]
        return set(train_pack(jobs, stop=StopAt(stop_at)).values())

    lrs = [0.001, 0.002, 0.004]
    assert train_lanes(tmp_path / "scratch", LONG, lrs, SCRATCH) == train_lanes(tmp_path, SHORT, lrs[:2]) == {0}
    assert train_lanes(tmp_path, LONG, lrs, stop_at=5) == {75} and train_lanes(tmp_path, LONG, lrs) == {0}
    starts = [read_start(tmp_path / f"{LONG}-{lr}") for lr in lrs]
    assert starts == [(f"{SHORT}-0.001", 5), (f"{SHORT}-0.002", 5), (None, 0)]
    for lr in lrs[:2]:
        assert_same_run(tmp_path / f"{LONG}-{lr}", tmp_path / "scratch" / f"{LONG}-{lr}")

    (tmp_path / f"{SHORT}-0.001" / "trunk.pt").write_bytes(b"")
    assert train_lanes(tmp_path, MIDDLE, lrs[:2]) == {0}
    assert [read_start(tmp_path / f"{MIDDLE}-{lr}") for lr in lrs[:2]] == [(None, 0)] * 2
    assert "other runs of the pack have none" in (tmp_path / f"{MIDDLE}-0.002" / "run.log").read_text()


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        ("deleted", "no shorter run in"),
        ("stopped", "it has no trunk.pt (interrupted at update 0)"),
        ("flipped", "checkpoint is corrupt"),
        ("replaced", "does not match trunk.json"),
        ("edited", "the code of llama_c4 has changed; add run.code_change=accept"),
    ],
)
def test_a_run_trains_from_scratch_if_the_trunk_is_unusable(
    micro_cache: Path, short: Path, scratch: Path, monkeypatch: pytest.MonkeyPatch, damage: str, message: str
) -> None:
    if damage in ("deleted", "stopped"):
        shutil.rmtree(short)
    if damage == "stopped":
        train_run(micro_cache, short.parent, SHORT, stop_at=1)
    if damage == "flipped":
        content = bytearray((short / "trunk.pt").read_bytes())
        content[2000] ^= 1
        (short / "trunk.pt").write_bytes(content)
    if damage == "replaced":
        shutil.copy(short / "final.pt", short / "trunk.pt")
    if damage == "edited":
        monkeypatch.setattr(trunk_rules, "hash_package", lambda: "edited")
    long = train_run(micro_cache, short.parent, LONG)
    assert read_start(long) == (None, 0) and message in (long / "run.log").read_text()
    assert_same_run(long, scratch)


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("runtime.seed=1", "no shorter run in"),
        ("logging.log_every=3", "logging.log_every: 2 → 3"),
        ("training.micro_batch_size=4", "training.micro_batch_size: 3 → 4"),
        ("training.checkpoint_policy=interval", "a checkpoint of epoch 1, which is part of the trunk"),
        ("dynamics.norms=4", "not shared: a trunk does not contain dynamics records"),
    ],
)
def test_a_trunk_is_not_used_if_the_run_would_differ(
    micro_cache: Path, short: Path, setting: str, message: str
) -> None:
    run = train_run(micro_cache, short.parent, MIDDLE, setting, stop_at=1)
    assert read_start(run) == (None, 0) and message in (run / "run.log").read_text()


def test_a_trunk_is_shared_after_the_cache_was_extended(tmp_path: Path) -> None:
    text = text_overrides(tmp_path / "corpus", tmp_path / "cache", tmp_path)

    def prepare_and_train(name: str, budget: int, *extra: str) -> Path:
        settings = [f"run.name={name}", f"training.total_tokens={budget}", f"data.train_tokens={budget + 1100}"]
        settings.append("evaluation.samples=0")
        args = list({arg.partition("=")[0]: arg for arg in [*text, *WSD, *settings, *extra]}.values())
        assert run_preparation(compose_config(args), verify=False) == main(["train", *args]) == 0
        return tmp_path / name

    short, long = prepare_and_train("short", SHORT), prepare_and_train("long", LONG)
    assert len({json.loads((run / "result.json").read_text())["cache_identity"] for run in (short, long)}) == 2
    assert read_start(long) == ("short", 5)
    assert_same_run(long, prepare_and_train("scratch", LONG, SCRATCH))


def test_a_trunk_of_other_user_code_is_used_only_if_the_edit_is_accepted(
    micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for digest, budget, policy in (("old", SHORT, "refuse"), ("new", LONG, "refuse"), ("new", MIDDLE, "accept")):
        monkeypatch.setattr(trunk_rules, "get_digests", lambda snapshots, digest=digest: {"optim": digest})
        train_run(micro_cache, tmp_path, budget, f"run.code_change={policy}")
    assert [read_start(tmp_path / f"h{budget}") for budget in (LONG, MIDDLE)] == [(None, 0), (f"h{SHORT}", 5)]
    assert "the code of optim has changed" in (tmp_path / f"h{LONG}" / "run.log").read_text()


def test_a_trunk_trained_with_two_micro_batch_sizes_is_not_saved(micro_cache: Path, tmp_path: Path) -> None:
    train_run(micro_cache, tmp_path, SHORT, stop_at=5)
    run = train_run(micro_cache, tmp_path, SHORT, "training.micro_batch_size=4")
    assert not (run / "trunk.pt").exists() and "not saving trunk.pt" in (run / "run.log").read_text()


@pytest.mark.parametrize(("setting", "start_update"), [(SCRATCH, 0), ("training.checkpoint_policy=none", 5)])
def test_settings_that_keep_no_trunk(micro_cache: Path, short: Path, setting: str, start_update: int) -> None:
    run = train_run(micro_cache, short.parent, MIDDLE, setting)
    assert read_start(run)[1] == start_update and not list(run.glob("trunk.*"))


def test_a_trunk_that_cannot_be_written_does_not_fail_the_run(micro_cache: Path, tmp_path: Path) -> None:
    run = train_run(micro_cache, tmp_path, SHORT, stop_at=1)
    (run / shared_trunk.TRUNK_FILE).mkdir()
    train_run(micro_cache, tmp_path, SHORT)
    assert "warning: longer runs cannot start from this run's trunk" in (run / "run.log").read_text()


def test_preflight_shows_the_saving(micro_cache: Path, short: Path, capsys: pytest.CaptureFixture[str]) -> None:
    sweep = overrides(micro_cache, short.parent, f"{LONG},{MIDDLE}")
    assert main(["preflight", "-m", "--rate", "1", *sweep]) == 0
    output = capsys.readouterr().out
    assert "2 of 2 runs can start from a shorter run" in output and f"({1 - 13 * 128 / 3584:.1%}) to train" in output


@pytest.mark.release
@pytest.mark.usefixtures("warm_jobs")
def test_local_jobs_wait_for_shorter_runs_of_their_own_and_an_earlier_sweep(
    micro_cache: Path, tmp_path: Path, scratch: Path, train: Command
) -> None:
    launcher = ["-m", "hydra/launcher=submitit_local", "hydra.launcher.slots=2", ANY_SOURCE]
    first = train(*launcher, "hydra.launcher.detach=true", *overrides(micro_cache, tmp_path, SHORT))
    second = train(*launcher, *overrides(micro_cache, tmp_path, f"{LONG},{MIDDLE}"))
    assert (first.returncode, second.returncode) == (0, 0), second.stderr
    starts = [read_start(tmp_path / f"h{budget}") for budget in (MIDDLE, LONG)]
    assert starts == [(f"h{SHORT}", 5), (f"h{MIDDLE}", 8)], (tmp_path / f"h{MIDDLE}" / "run.log").read_text()
    assert_same_run(tmp_path / f"h{LONG}", scratch)
