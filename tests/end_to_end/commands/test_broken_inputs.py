"""Invalid input gives one clear message and exit code 2, without a traceback or partial files."""

import gzip
import json
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from tests.data.small_corpus import EOS, byte_level_json

CONFIGURATIONS = {
    "unknown key": (["optim.learning_rate=1e-3"], "optim.learning_rate"),
    "unknown key added with +": (["+optim.typo=1"], "optim.typo"),
    "not a number": (["optim.lr=nan"], "optim.lr"),
    "infinite": (["optim.lr=inf"], "optim.lr"),
    "string for a number": (["optim.lr=high"], "optim.lr"),
    "float for an integer": (["training.micro_batch_size=2.5"], "training.micro_batch_size"),
    "boolean for an integer": (["training.micro_batch_size=true"], "training.micro_batch_size"),
    "negative": (["optim.weight_decay=-0.1"], "optim.weight_decay"),
    "beta of one": (["optim.beta2=1"], "optim.beta2"),
    "clip of zero": (["optim.grad_clip=0"], "optim.grad_clip"),
    "no equals sign": (["optim.lr"], "optim.lr"),
    "no such size": (["model=60m"], "model"),
    "no such schedule": (["lr_schedule=step"], "lr_schedule"),
    "key of another schedule": (["lr_schedule=wsd", "lr_schedule.min_lr_ratio=0.1"], "lr_schedule.min_lr_ratio"),
    "group selected by its name key": (["lr_schedule.name=wsd"], "lr_schedule=wsd"),
    "heads that do not divide": (["model.num_heads=3"], "model.num_heads"),
    "two budgets": (["training.tokens_per_parameter=20"], "training.tokens_per_parameter"),
    "two warm-ups": (["lr_schedule.warmup_fraction=0.05"], "lr_schedule.warmup_steps"),
    "batch with a partial sequence": (["training.batch_tokens=130"], "training.batch_tokens"),
    "number without interval": (["training.checkpoint_every_epochs=2"], "training.checkpoint_policy"),
    "epoch beyond the end": (
        ["training.checkpoint_policy=explicit", "training.checkpoint_epochs=[99]"],
        "training.checkpoint_epochs",
    ),
    "deterministic and compiled": (["runtime.deterministic=true", "runtime.compile=true"], "runtime.compile"),
    "flash on a CPU": (["runtime.attention=flash"], "runtime.attention"),
    "group size of another loader": (["loader=v1", "data.shuffle_group_size=2"], "data.shuffle_group_size"),
    "a sweep without -m": (["optim.lr=1e-3,2e-3"], "-m"),
    "the preset": (["preset.lr=1"], "optim.lr"),
    "a vocabulary beyond the limit": (["model.vocab_size=2000000"], "model.vocab_size"),
}


def assert_rejected(code: int, capsys: pytest.CaptureFixture[str], *fragments: str) -> str:
    """Assert exit code 2, no traceback and all `fragments` on stderr, and return stderr."""
    error = capsys.readouterr().err
    assert code == 2, error
    assert "Traceback" not in error
    for fragment in fragments:
        assert fragment in error
    return error


@pytest.mark.parametrize("case", CONFIGURATIONS)
def test_invalid_config_is_rejected_before_any_work(
    case: str, micro: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides, fragment = CONFIGURATIONS[case]
    assert_rejected(train_main([*micro, *overrides]), capsys, fragment)
    assert not (tmp_path / "runs").exists()


def test_all_config_errors_are_reported_together(micro: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    code = train_main([*micro, "optim.lr=nan", "+model.typo=1", "training.batch_tokens=130", "model.num_heads=3"])
    assert_rejected(code, capsys, "optim.lr", "model.typo", "training.batch_tokens", "model.num_heads")


# --- caches -----------------------------------------------------------------------------------------------------------


def missing(cache: Path) -> None:
    shutil.rmtree(cache)


def incomplete(cache: Path) -> None:
    cache.rename(cache.with_name(cache.name + ".partial"))


def truncated_shard(cache: Path) -> None:
    shard = sorted(cache.glob("train*.bin"))[1]
    shard.write_bytes(shard.read_bytes()[:-10])


def missing_shard(cache: Path) -> None:
    sorted(cache.glob("train*.bin"))[1].unlink()


def edited_manifest(cache: Path) -> None:
    manifest = json.loads((cache / "manifest.json").read_text())
    manifest["vocab_size"] = 65
    (cache / "manifest.json").write_text(json.dumps(manifest))


def empty_manifest(cache: Path) -> None:
    (cache / "manifest.json").write_text("{}")


@pytest.fixture
def copied_cache(micro: list[str], micro_cache: Path, tmp_path: Path) -> tuple[list[str], Path]:
    cache = tmp_path / "cache"
    shutil.copytree(micro_cache, cache)
    return [*micro, f"data.cache_dir={cache}"], cache


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage", [missing, incomplete, truncated_shard, missing_shard, edited_manifest, empty_manifest]
)
def test_unusable_cache_is_rejected_with_its_path(
    damage: Callable[[Path], None], copied_cache: tuple[list[str], Path], capsys: pytest.CaptureFixture[str]
) -> None:
    overrides, cache = copied_cache
    damage(cache)
    assert_rejected(train_main(overrides), capsys, str(cache))
    assert not (cache.parent / "runs").exists()


@pytest.mark.slow
def test_verify_detects_an_altered_shard(
    copied_cache: tuple[list[str], Path], capsys: pytest.CaptureFixture[str]
) -> None:
    overrides, cache = copied_cache
    shard = sorted(cache.glob("train*.bin"))[0]
    data = bytearray(shard.read_bytes())
    data[7] ^= 1
    shard.write_bytes(data)
    assert_rejected(main(["prepare", "--verify", *overrides]), capsys, shard.name)


@pytest.mark.slow
def test_mismatched_or_small_cache_is_rejected_with_the_key(
    micro: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert_rejected(train_main([*micro, "data.chain_seed=7"]), capsys, "chain_seed")
    assert_rejected(train_main([*micro, "training.total_tokens=100000"]), capsys, "training.total_tokens")


@pytest.mark.slow
def test_cache_too_small_for_its_fixed_set_suggests_a_working_command(
    micro: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides = [*micro, f"data.cache_dir={tmp_path / 'small'}", "data.fixed_tokens=16384"]
    assert main(["prepare", *overrides, "--fixed-set", str(tmp_path / "set")]) == 2
    suggestion = capsys.readouterr().err.split("`llama-c4 ")[1].split("`")[0]
    assert not (tmp_path / "set").exists()
    assert main([*shlex.split(suggestion), "--fixed-set", str(tmp_path / "set")]) == 0


def write_corpus(folder: Path, rows: bytes, *, cut: int | None = None) -> Path:
    folder.mkdir()
    for name in ("c4-train.00000-of-00001.json.gz", "c4-validation.00000-of-00001.json.gz"):
        (folder / name).write_bytes(gzip.compress(rows)[:cut])
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["truncated", "empty", "not utf-8 at all", "no files"])
def test_unreadable_corpus_is_rejected_and_leaves_no_cache(
    kind: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    good = b"".join(json.dumps({"text": f"document number {i} " * 9}).encode() + b"\n" for i in range(300))
    rows, cut = {"truncated": (good, -40), "empty": (b"", None), "not utf-8 at all": (b"\xff\xfe\n" * 9, None)}.get(
        kind, (good, None)
    )
    folder = tmp_path / "none" if kind == "no files" else write_corpus(tmp_path / "en", rows, cut=cut)
    tokenizer = tmp_path / "tokenizer.json"
    tokenizer.write_bytes(byte_level_json())
    paths = [f"data.files={folder}", f"data.tokenizer={tokenizer}", f"data.cache_dir={tmp_path / 'cache'}"]
    options = ["data.tokenizer_revision=null", "data.prepare_processes=1", "logging.progress=off"]
    code = main(["prepare", "model=20m", "model.vocab_size=320", "data=c4_files", *paths, *options])
    assert_rejected(code, capsys, "as UTF-8" if kind == "not utf-8 at all" else str(folder))
    assert not (tmp_path / "cache").exists()


# --- tokenizers -------------------------------------------------------------------------------------------------------

BROKEN_JSON = {
    "truncated": byte_level_json()[:-40],
    "empty": b"",
    "JSON of another kind": b'{"vocab_size": 320}',
    "a list": b"[]",
    "only a vocabulary": json.dumps({EOS: 0, "a": 1}).encode(),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", BROKEN_JSON)
def test_invalid_tokenizer_is_rejected_and_leaves_no_cache(
    kind: str, texts: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    broken = tmp_path / "broken" / "tokenizer.json"
    broken.parent.mkdir()
    broken.write_bytes(BROKEN_JSON[kind])
    error = assert_rejected(main(["prepare", *texts, f"data.tokenizer={broken}"]), capsys, f"data.tokenizer={broken}: ")
    assert error.count("\n") == 1
    assert {path.name for path in tmp_path.iterdir()} == {"corpus", "broken"}


# --- run folders and checkpoints --------------------------------------------------------------------------------------


@pytest.fixture
def finished(micro: list[str], tmp_path: Path) -> Path:
    assert train_main([*micro, "logging.progress=off"]) == 0
    return tmp_path / "runs" / "micro"


@pytest.mark.slow
def test_corrupt_checkpoint_is_rejected_with_its_name(
    finished: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    state = finished / "final.pt"
    good = state.read_bytes()
    newer = bytearray(good)
    newer[-64 + 8] += 1  # the version in the footer
    for data in (good[: len(good) // 2], good[:100], b"", bytes(newer), good.replace(b"L", b"M", 1)):
        state.write_bytes(data)
        assert_rejected(main(["evaluate", str(state)]), capsys, "final.pt")
        assert_rejected(main(["export", str(state), "--to", str(tmp_path / "hf")]), capsys, "final.pt")
    assert not (tmp_path / "hf").exists()


@pytest.mark.slow
def test_invalid_run_and_export_folders_are_rejected(
    micro: list[str], finished: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert_rejected(main(["evaluate", str(tmp_path / "nothing")]), capsys, "nothing")
    (empty := tmp_path / "empty").mkdir()
    assert_rejected(main(["report", str(empty), "--out", str(tmp_path / "r.html")]), capsys, str(empty))
    assert_rejected(main(["train", "--resume", str(empty)]), capsys, str(empty))
    assert_rejected(main(["train", "--resume", str(finished / "final.pt")]), capsys, f"--resume {finished}")
    (tmp_path / "runs" / "letters").mkdir()
    (tmp_path / "runs" / "letters" / "dear.txt").write_text("mine")
    assert_rejected(train_main([*micro, "run.name=letters"]), capsys, "letters")
    assert (tmp_path / "runs" / "letters" / "dear.txt").read_text() == "mine"
    assert main(["export", str(finished), "--to", str(tmp_path / "hf")]) == 0
    assert_rejected(main(["export", str(finished), "--to", str(tmp_path / "hf")]), capsys, "hf")


def test_output_dir_that_cannot_be_created_is_rejected(
    micro: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "letter.txt").write_text("mine")
    path = tmp_path / "letter.txt" / "runs"
    assert_rejected(train_main([*micro, f"run.output_dir={path}"]), capsys, str(path), "run.output_dir")


@pytest.mark.slow
def test_diverged_run_exits_with_a_message_and_status(
    micro: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    wild = ["optim.lr=1e30", "optim.grad_clip=null", "lr_schedule=constant", "lr_schedule.warmup_steps=0"]
    assert train_main([*micro, *wild, "logging.progress=off"]) == 1
    assert "not finite" in (error := capsys.readouterr().err) and "Traceback" not in error
    assert json.loads((tmp_path / "runs" / "micro" / "status.json").read_text())["state"] == "diverged"
