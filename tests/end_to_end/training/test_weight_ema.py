"""The weight EMA follows its recursion, leaves training unchanged, and stays apart from the other losses."""

import json
from pathlib import Path

import pytest
import torch
from torch.optim.swa_utils import AveragedModel

import llama_c4
from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.config.pack import compute_pack_key
from llama_c4.optim.custom.evaluation_weights import WeightEma
from llama_c4.results.report.plotting.catalog import select_plots
from llama_c4.results.runs.run_summary import read_run
from llama_c4.run.checks.disk_space import estimate_disk_bytes
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from tests.command_line import quiet_environment
from tests.end_to_end.runs import assert_same, final_parts

EMA = "training.ema_half_life=0.5"
SHORT = ["training.total_tokens=512", "training.epoch_tokens=256", "logging.log_every=1", "logging.progress=off"]
SHORT += ["evaluation.batch_size=128", "lr_schedule=constant", "lr_schedule.warmup_steps=1"]


@pytest.fixture
def run(micro):
    def train(name, *overrides):
        config = compose_config([*micro, *SHORT, f"run.name={name}", *overrides])
        assert run_training(config) == 0
        return Path(config.run.output_dir) / name

    return train


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_average_matches_a_float64_recursion_and_torch(dtype):
    torch.manual_seed(0)
    model = torch.nn.Linear(5, 3, bias=False, dtype=dtype)
    ema, expected = WeightEma(model, 0.05), None
    reference = AveragedModel(model, avg_fn=lambda e, p, n: e.lerp(p.float(), 1 - 0.5 ** (20 / (int(n) + 1)))).float()
    for t in range(1, 301):
        model.weight.data.add_(0.1 * torch.randn_like(model.weight))
        ema.update(t)
        reference.update_parameters(model)
        beta, weight = 0.5 ** (1 / (0.05 * t)), model.weight.detach().double()
        expected = weight if t == 1 else beta * expected + (1 - beta) * weight
    torch.testing.assert_close(ema.averages["weight"].double(), expected, rtol=0, atol=2e-6)
    torch.testing.assert_close(ema.averages["weight"], reference.module.weight.detach(), rtol=0, atol=2e-6)


@pytest.mark.slow
def test_each_loss_belongs_to_its_weights_and_comparisons_use_one_kind(run, capsys, tmp_path):
    def print_json(*arguments):
        capsys.readouterr()
        assert main([*map(str, arguments), "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    plain, slow, fast = run("plain"), run("slow", EMA), run("fast", "training.ema_half_life=0.1")
    result = read_run(slow).result
    for path, name in ((slow / "ema", "ema_loss"), (slow, "loss")):
        capsys.readouterr()
        assert main(["evaluate", str(path)]) == 0
        printed = capsys.readouterr().out.partition("validation loss ")[2].split()[0]
        assert float(printed) == pytest.approx(result[name], abs=2e-6)
    assert [record["loss"] for record in read_run(slow).evaluations] == pytest.approx([result["loss"]], abs=1e-6)
    assert main(["export", str(slow / "ema"), "--to", str(tmp_path / "exported")]) == 0
    assert_same(llama_c4.load(tmp_path / "exported").model.state_dict(), llama_c4.load(slow / "ema").model.state_dict())
    assert main(["export", str(slow), "--as", "dataset", "--to", str(tmp_path / "dataset")]) == 0
    (published,) = (tmp_path / "dataset").rglob("ema")
    assert_same(llama_c4.load(published).model.state_dict(), llama_c4.load(slow / "ema").model.state_dict())
    assert run("tuned", f"training.init_from={slow / 'ema'}").is_dir()

    assert [row["mean"] for row in print_json("compare", plain, slow)["recipes"]] == [result["loss"]] * 2
    averaged = print_json("compare", slow, fast, "--ema")["recipes"]
    assert [row["mean"] for row in averaged] == [result["ema_loss"], read_run(fast).result["ema_loss"]]
    assert main(["compare", str(plain), str(slow), "--ema"]) == 2
    has_plot = ["ema_loss" in [plot.name for plot in select_plots([read_run(folder)])] for folder in (plain, slow)]
    assert has_plot == [False, True]


@pytest.mark.slow
def test_a_branch_continues_adds_or_drops_the_average(run):
    whole, half = final_parts(run("whole", EMA))["engine"], "training.total_tokens=256"
    with_ema, without = (f"training.branch_from={folder}" for folder in (run("a", EMA, half), run("b", half)))
    assert_same(final_parts(run("continued", with_ema))["engine"], whole)
    assert "ema" not in final_parts(run("dropped", with_ema, "training.ema_half_life=null"))["engine"]
    assert "ema_loss" in read_run(run("added", without, EMA)).result


@pytest.mark.slow
def test_two_ranks_resume_the_average_of_one(run, micro, warm, tmp_path):
    expected = read_run(run("one", EMA)).result["ema_loss"]
    run("two", EMA, "training.total_tokens=256")
    overrides = [*micro, *SHORT, EMA, "run.name=two", "training.extend=true"]
    ranks = warm.start_ranks(["train.py", *overrides], 2, environment=quiet_environment())
    assert [rank.wait() for rank in ranks] == [0, 0], [rank.output() for rank in ranks]
    assert read_run(tmp_path / "runs" / "two").result["ema_loss"] == pytest.approx(expected, abs=1e-5)


def test_the_average_is_counted_and_needs_a_single_model():
    plain, averaged = compose_config([]), compose_config([EMA])
    assert estimate_disk_bytes(averaged) == estimate_disk_bytes(plain) * 5 // 3  # weights and two moments, plus two
    assert compute_pack_key(plain) is not None and compute_pack_key(averaged) is None
    for overrides in ([EMA, "topology=packed4_awc"], ["training.ema_half_life=0.999"]):
        with pytest.raises(ConfigError, match="ema_half_life"):
            compose_config(overrides)


class Bigram(torch.nn.Module):
    """Has tied weights, a frozen parameter and a buffer."""

    def __init__(self, vocab_size):
        super().__init__()
        self.embedding, self.head = torch.nn.Embedding(vocab_size, 4), torch.nn.Linear(4, vocab_size)
        self.head.weight = self.embedding.weight
        self.head.bias.requires_grad_(False)
        self.register_buffer("scale", torch.tensor(0.5))

    def forward(self, tokens):
        return self.head(self.embedding(tokens)) * self.scale


@pytest.mark.slow
def test_a_custom_model_and_optimizer_get_an_average(micro):
    shared = [word for word in micro if not word.startswith("model") or "vocab_size" in word or "context" in word]
    custom = [f"model._target_={__name__}.Bigram", "optim._target_=torch.optim.Adagrad", "optim.lr=0.1"]
    folder = llama_c4.train(llama_c4.compose(*shared, *SHORT, *custom, EMA))
    trained, averaged = llama_c4.load(folder).model, llama_c4.load(folder / "ema").model
    assert torch.equal(averaged.head.weight, final_parts(folder)["engine"]["ema"]["embedding.weight"])
    assert torch.equal(averaged.head.bias, trained.head.bias)
    assert not torch.equal(averaged.head.weight, trained.head.weight)
