"""An observing callback's hook must not change the loss unnoticed."""

import pickle
from pathlib import Path

import pytest

from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training

pytestmark = pytest.mark.slow
KINDS = ("reads", "keeps", "negates", "skips")


class Probe:
    def __init__(self, kind):
        self.kind = kind

    def on_train_start(self, run):
        if self.kind == "skips":
            run.model.norm.register_full_backward_hook(lambda module, grad_input, grad_output: grad_output)
        else:
            run.model.embedding.register_forward_hook(self.hook)

    def hook(self, module, inputs, output):
        return {"reads": None, "keeps": output, "negates": -output}[self.kind]

    def on_update_end(self, run):
        pickle.dumps(run.model.embedding)


COMPILED_CASES = [pytest.param(kind, True, marks=pytest.mark.release) for kind in ("reads", "negates")]


@pytest.mark.parametrize(("kind", "is_compiled"), [*((kind, False) for kind in KINDS), *COMPILED_CASES])
def test_only_a_replaced_output_gives_one_warning(micro, kind, is_compiled):
    callback = f"callbacks.probe={{_target_:{__name__}.Probe,kind:{kind}}}"
    short = ["training.total_tokens=256", "lr_schedule.warmup_steps=1", "evaluation.batch_size=128", "run.name=run"]
    config = compose_config([*micro, *short, callback, f"runtime.compile={is_compiled}"])
    assert run_training(config) == 0
    log = Path(config.run.output_dir, "run", "run.log").read_text()
    assert log.count("callbacks.probe.affects_training") == (kind in ("negates", "skips"))
