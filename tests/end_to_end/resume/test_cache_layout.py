"""A run keeps the layout of its token cache, and is pooled only with runs on the same layout."""

import json
import shutil
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import LostCacheError
from llama_c4.config.stored import load_config
from llama_c4.data.cache import FIRST_MIXED_LAYOUT, IN_ORDER_LAYOUT, MIXED_LAYOUT, TokenCache
from llama_c4.results.runs.run_summary import merge_runs, read_run
from llama_c4.run.checks.lost_cache import check_resumed_cache
from tests.data.sorted_corpus import LETTERS, draw_texts, write_file

OVERRIDES = """model=tiny model.num_layers=1 model.hidden_size=16 model.num_heads=1 model.intermediate_size=32
    model.context_length=32 model.vocab_size=260 runtime=cpu logger=none data=files data.files=in data.cache_dir=cache
    data.prepare_processes=1 training.batch_tokens=128 training.total_tokens=512 lr_schedule.warmup_steps=2
    evaluation.subset_blocks=8 evaluation.samples=0""".split()  # noqa: SIM905


@pytest.mark.slow
@pytest.mark.parametrize("layout", [IN_ORDER_LAYOUT, FIRST_MIXED_LAYOUT])
def test_layout_of_a_run_is_rebuilt_and_separates_recipes(layout, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for index, letters in enumerate(LETTERS):
        write_file(Path(f"in/{index}.jsonl"), draw_texts(index, letters, count=40, words=20))
    # Each layout would hold out other documents, and losses on different validation splits are not compared.
    write_file(Path("in/val.jsonl"), draw_texts(4, LETTERS[0], count=8, words=20))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("llama_c4.run.preparation.LATEST_LAYOUT", layout)
        assert main(["prepare", *OVERRIDES]) == 0
    assert main(["train", *OVERRIDES, "run.name=old", "runtime.seed=0"]) == 0
    environment_file = Path("outputs/old/environment.json")
    environment = json.loads(environment_file.read_text())
    assert environment["cache_layout"] == layout
    if layout == IN_ORDER_LAYOUT:  # its first runs did not record it
        del environment["cache_layout"]
    environment_file.write_text(json.dumps(environment))

    shutil.rmtree("cache")
    assert main(["prepare", "--config-path", "outputs/old"]) == 0
    assert TokenCache.open("cache").identity == environment["cache_identity"]

    shutil.rmtree("cache")
    assert main(["prepare", *OVERRIDES]) == 0
    with pytest.raises(LostCacheError, match="llama-c4 prepare --config-path outputs/old"):
        check_resumed_cache(load_config(Path("outputs/old")).data, Path("outputs/old"), None)
    for seed in (1, 2):
        assert main(["train", *OVERRIDES, f"run.name=new{seed}", f"runtime.seed={seed}"]) == 0
    old, first, second = merge_runs(read_run(Path("outputs", name)) for name in ("old", "new1", "new2"))
    assert old.recipe != first.recipe == second.recipe
    for command in (["runs", "outputs"], ["compare", "outputs"]):
        assert main(command) == 0

    shutil.rmtree("cache")
    assert main(["prepare", "--config-path", "outputs/new1"]) == 0
    assert TokenCache.open("cache").layout == MIXED_LAYOUT
