"""A verdict names the settings that only some arms have tuned."""

from pathlib import Path

from llama_c4.tuning.arm_settings import describe_tuned
from llama_c4.tuning.results import TuningResults, collect_results
from llama_c4.tuning.storage import read_study


def test_setting_of_one_arm_does_not_repeat_its_name(lab, monkeypatch):
    assert lab.start("--no-speedup") == 0
    results = collect_results(read_study(Path("study")))
    template = results.study.templates["size-1", "baseline"]
    own_keys = {
        "decay": ["lr_schedule.decay_fraction"],
        "lawa": ["callbacks.lawa.window"],
        "slow": ["callbacks.slow.lr"],
        "other": ["callbacks.mean.window"],
    }
    results.study.templates.update({("size-1", arm): template for arm in own_keys})
    monkeypatch.setattr(TuningResults, "list_tuned_keys", lambda _, stage, arm: ["optim.lr", *own_keys[arm]])

    tuned = describe_tuned(results, {"decay": "decay", "lawa": "LAWA"})
    assert tuned == "only the learning rate, decay fraction (for decay) and window (for LAWA)"
    tuned = describe_tuned(results, {"slow": "slow", "other": "other"})
    assert tuned == "only the learning rate, slow learning rate (for slow) and mean window (for other)"
