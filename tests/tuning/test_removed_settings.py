"""A study whose files have the override of a removed setting opens and grows."""

from pathlib import Path

import pytest

from llama_c4.launch.campaign.plans import read_plan
from llama_c4.tuning.storage import read_study

pytestmark = pytest.mark.slow


def test_stored_study_is_read_without_the_override_and_grows(lab):
    assert lab.start("runtime.allocator=auto", "--arm", "adamw=", "--arm", "sgd=optim=sgd", "--no-speedup") == 0
    folder = Path("study")
    for path in [folder / "campaign.yaml", folder / "search.json", *folder.glob("stages/*/plan.json")]:
        path.write_text(path.read_text().replace("runtime.allocator=auto", "runtime.mkl=default"))

    study = read_study(folder)
    runs = read_plan(folder, study.tuning.ladder[0])
    for stored in (study.tuning.definition, *study.templates.values(), *runs):
        assert "runtime=cpu" in stored.overrides
        assert {"runtime.allocator=auto", "runtime.mkl=default"}.isdisjoint(stored.overrides)
    assert {config.optim.name for config in lab.grow("--arm", "muon=optim=muon")} == {"muon"}
