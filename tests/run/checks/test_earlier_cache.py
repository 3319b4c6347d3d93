"""New work that names its text is refused on a cache that lacks some of it. Stored work keeps its tokens."""

import re
import shlex
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import DataError
from llama_c4.config.stored import to_yaml
from llama_c4.data.cache_match import check_evaluation_splits
from llama_c4.data.sources.source import build_source
from llama_c4.run.checks.data import check_sources, open_run_inputs
from llama_c4.run.checks.new_runs import check_new_runs
from llama_c4.run.compose import compose_config
from tests.data.mixed_cache import prepare_cache, use_folder
from tests.data.sorted_corpus import write_file

TOY_RUN = """model=tiny model.num_layers=1 model.hidden_size=16 model.num_heads=1 model.intermediate_size=32
    model.context_length=16 model.vocab_size=257 runtime=cpu logger=none data.cache_dir=cache data.prepare_processes=1
    training.batch_tokens=32 training.total_tokens=128 lr_schedule.warmup_steps=1 evaluation.subset_blocks=1
    evaluation.samples=0""".split()  # noqa: SIM905
NAMED = [*TOY_RUN, "data=files", "data.files=in"]
FIVE = [f"text {index} " * 30 for index in range(5)]
FIFTEEN = [f"text {index:02} " * 10 for index in range(15)]
MANY = [f"text {index:02} " * 10 for index in range(40)]
COPIES = [MANY[0], *MANY]
UNEVEN = ["long " * 400, *MANY[:24]]
KEEPS = "data.max_duplicates=1"


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    use_folder(tmp_path, monkeypatch)


def prepare_texts(texts, layout, *overrides):
    for index, text in enumerate(texts):
        write_file(Path(f"in/{index:02}.txt"), [text])
    prepare_cache(compose_config([*NAMED, *overrides]).data, layout)


def check(overrides, is_new=(True,), **options):
    check_new_runs([compose_config(overrides)] * len(is_new), is_new, [overrides] * len(is_new), **options)


@pytest.mark.parametrize(
    ("texts", "layout", "overrides", "problem"),
    [
        (COPIES, 2, [KEEPS], "1 duplicate"),
        (FIFTEEN, 1, [], "15 files"),
        (FIFTEEN, 2, [], "15 files"),
        (UNEVEN, 2, [], "a tenth"),
        (UNEVEN, 3, [], "a tenth"),
    ],
    ids=["copies", "few in layout 1", "few", "uneven in layout 2", "uneven"],
)
def test_cache_that_lacks_text_is_refused_unless_only_the_cache_is_named(texts, layout, overrides, problem):
    prepare_texts(texts, layout, *overrides)
    with pytest.raises(DataError, match=f"data.cache_dir=cache: .*{problem}"):
        check([*NAMED, *overrides])
    check(TOY_RUN)
    check([*TOY_RUN, "data.tokenizer=cache/tokenizer.json"])


@pytest.mark.parametrize(
    ("texts", "layout", "overrides"),
    [
        (MANY, 2, [KEEPS]),
        (MANY[:20], 2, []),
        (COPIES, 2, []),
        (COPIES, 3, [KEEPS]),
        (FIVE, 2, ["data.holdout_fraction=0.6"]),
        (FIVE, 2, ["data.validation_files=in/00.txt"]),
        (FIVE, 2, ["data.holdout_every=5"]),
        (FIVE, 3, []),
        (UNEVEN, 4, []),
    ],
    ids=["no copy", "20", "skipped", "kept", "fraction", "validation file", "every 5", "few", "uneven"],
)
def test_sound_cache_is_accepted(texts, layout, overrides):
    prepare_texts(texts, layout, *overrides)
    check([*NAMED, *overrides])


@pytest.mark.parametrize("layout", [2, 4])
@pytest.mark.parametrize(
    "rows", [[], ["data.longest_document=12"], ["data.padded_rows=true"]], ids=["stream", "packed", "padded"]
)
def test_each_check_of_a_cache_accepts_each_layout_of_sequences(rows, layout):
    prepare_texts(MANY, layout, *rows)
    overrides = [*NAMED, *rows, "loader=v1"]
    config = compose_config(overrides)
    check(overrides)
    check_sources([(config, overrides)])
    cache = open_run_inputs(config, overrides).cache
    check_evaluation_splits(cache, config.evaluation, context_length=16)
    lines, _ = build_source(config.data).summarize(cache)
    assert lines
    assert (cache.train.text_bytes is None) == bool(rows)


def test_cache_of_another_source_is_left_to_the_check_of_mismatches():
    prepare_cache(
        compose_config([*TOY_RUN, "data=markov", "data.train_tokens=512", "data.validation_tokens=64"]).data, 4
    )
    write_file(Path("in/00.txt"), ["text"])
    check(NAMED)


def test_runs_that_join_or_repeat_stored_ones_are_accepted():
    prepare_texts(FIVE, 2)
    check(NAMED, [True, False])
    check(NAMED, joins_stored=True)

    config_text = to_yaml(compose_config(NAMED))
    Path("repeated.yaml").write_text(f"# cache_layout: 2\n{config_text}")
    check(["--config-path=repeated.yaml"])
    Path("untrained.yaml").write_text(config_text)
    with pytest.raises(DataError, match="5 files"):
        check(["--config-path=untrained.yaml"])


@pytest.mark.slow
def test_both_fixes_of_the_error_train(capsys):
    prepare_texts(COPIES, 2, KEEPS)
    assert main(["train", *NAMED, KEEPS]) == 2
    error = " ".join(capsys.readouterr().err.split())
    command, new_cache = re.search(r"`llama-c4 (.*?)`, and train with (\S+)\.", error).groups()
    assert main(shlex.split(command)) == 0
    other_overrides = [text for text in NAMED if not text.startswith("data.cache_dir")]
    assert main(["train", *other_overrides, KEEPS, new_cache, "run.name=new"]) == 0
    assert main(["train", *TOY_RUN, "run.name=old"]) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "growth"),
    [
        (["train", "-m"], [["runtime.seed=1,2"], ["runtime.seed=1,2,3"]]),
        pytest.param(
            ["tune", "--folder", "study", "--arm", "a="],
            [[], ["--arm", "b=optim.weight_decay=0.05"]],
            marks=pytest.mark.release,
        ),
    ],
    ids=["sweep", "study"],
)
def test_stored_work_grows_on_its_cache(command, growth):
    prepare_texts(FIVE, 2)
    first, grown = ([*command, *arguments, *NAMED] for arguments in growth)
    assert main(first) == 2
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.run.checks.new_runs.check_earlier_cache", lambda *_: None)
        assert main(first) == 0
    assert main(grown) == 0
