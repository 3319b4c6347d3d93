"""Run the command in each example's docstring against the wheel, in a folder that holds only that example."""

import ast
import json
import os
import shlex
import shutil
import subprocess
import sys
import zipfile

import pytest
import torch

from llama_c4.model.llama import Llama, build_llama_config
from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.end_to_end.runs import records
from tests.tiers import mark_release, release_after_first_case
from tests.warm_start import WarmStart

EXAMPLES = ROOT / "examples"
NAMES = sorted(path.stem for path in EXAMPLES.glob("*.py"))
YAML_FILES = {
    "app": "app.yaml",
    "lion": "conf/optim/lion.yaml",
    "my_muon": "conf/optim/my_muon.yaml",
    "signsgd": "conf/optim/signsgd.yaml",
    "sophia": "conf/optim/sophia.yaml",
}
SHORT = [
    "training.total_tokens=4096", "training.epoch_tokens=4096", "evaluation.subset_blocks=4", "logging.log_every=2",
    "lr_schedule.warmup_steps=1", "evaluation.batch_size=4", "evaluation.full_at_end=false",
]  # fmt: skip
EXTRA_OVERRIDES = {
    "activation_norms": ["callbacks.norms.every=2"],
    "app": ["-m", "runtime.seed=1,2", "run.name=null", "hydra.sweep.dir=sweep"],
    "gpt2": ["experiment=demo", "model.n_layer=1"],
    "rules": ["training.batch_tokens=1024"],
}


@pytest.fixture(scope="module")
def installed(wheel, tmp_path_factory):
    folder = tmp_path_factory.mktemp("installed")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder)
    return folder


@pytest.fixture(scope="module")
def warm_installed(installed):
    """A fork server that imports the wheel and, like a console script, has no working directory in `sys.path`."""
    with WarmStart({"PYTHONPATH": f"{installed}{os.pathsep}{ROOT}", "PYTHONSAFEPATH": "1"}) as warm:
        yield warm


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize("name", mark_release(NAMES, "gpt2", "plain_loop", "lion", "squared_relu"))
def test_example_runs_as_documented(name, installed, warm_installed, demo_cache, tmp_path):
    for file in filter(None, (f"{name}.py", YAML_FILES.get(name))):
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(EXAMPLES / file, tmp_path / file)
    (tmp_path / "examples").symlink_to(".")  # the plain loop's command gives its path in a clone
    shutil.copytree(demo_cache, tmp_path / "outputs/caches/sample-4096")
    docstring = ast.get_docstring(ast.parse((EXAMPLES / f"{name}.py").read_text()))
    line = next(line for line in docstring.splitlines() if "llama-c4 train" in line or "python " in line)
    command = line[line.index("llama-c4 train" if "llama-c4" in line else "python") :]
    program, *arguments = shlex.split(command)
    extra = EXTRA_OVERRIDES.get(name, [])
    if "-m" in extra:  # Hydra's parser needs flags before or after all overrides
        arguments, extra = [arguments[0], "-m", *arguments[1:]], extra[1:]
    arguments += [*SHORT, *extra]
    environment = quiet_environment() | {"PYTHONPATH": str(installed)}
    if program == "llama-c4":
        process = warm_installed.start([program, *arguments], cwd=tmp_path, environment=environment).completed()
    else:
        command = [sys.executable, *arguments]
        process = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert process.returncode == 0, process.stdout + process.stderr
    if name == "plain_loop":  # it writes no run folder
        assert "update 4/4: validation loss" in process.stdout
        return

    folders = [path.parent for path in tmp_path.glob("outputs/*/result.json")]
    assert len(folders) == (2 if name == "app" else 1)
    result = json.loads((folders[0] / "result.json").read_text())
    assert result["update"] == 4
    assert result.get("extra_gradient_passes") == {"sam": 4, "sophia": 1}.get(name)
    num_moments = {"signsgd": 0, "lion": 1, "sophia": 2}
    if name in num_moments:  # in float32
        assert result["optimizer_state_bytes"] == 4 * num_moments[name] * result["num_parameters"]
    kinds = {row["kind"]: row for row in records(folders[0])}
    if name == "app":
        assert "My fellow citizens" in process.stdout and (tmp_path / "sweep/1/app.log").is_file()
    else:
        assert list(folders[0].glob(f"code/**/{name}.py"))
    if name == "z_loss":
        assert kinds["aux_losses"]["z"] == pytest.approx(1e-4 * 8.5**2, rel=0.1)  # log Z is about log(4096) = 8.3
    if name == "activation_norms":
        measured = [row for row in records(folders[0]) if "layers.3" in row]
        assert [row["update"] for row in measured] == [2, 4]
        assert kinds["norms"]["largest"] == max(row[f"layers.{i}"] for row in measured for i in range(4))


def test_every_yaml_file_belongs_to_one_example_or_to_the_tutorial():
    tutorial = {"conf/experiment/toy.yaml", *(f"conf/model/{size}.yaml" for size in ("12k", "19k", "27k"))}
    files = {path.relative_to(EXAMPLES).as_posix() for path in EXAMPLES.rglob("*.yaml")}
    assert files == {*YAML_FILES.values(), *tutorial}


def test_the_example_model_is_the_built_in_llama(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    from my_model import Transformer

    sizes = {"vocab_size": 11, "num_layers": 2, "num_heads": 2}
    llama = Llama(build_llama_config(hidden_size=8, intermediate_size=12, init_std=0.5, **sizes), seed=0)
    model = Transformer(width=8, mlp_width=12, **sizes)
    with torch.no_grad():
        model.embedding.weight.copy_(llama.embedding.weight)
        for block, source in zip(model.layers, llama.layers, strict=True):
            attention, ffn = source.attention, source.ffn
            block.qkv.weight.copy_(torch.cat([attention.wq.weight, attention.wk.weight, attention.wv.weight]))
            block.gate_up.weight.copy_(torch.cat([ffn.w_gate.weight, ffn.w_up.weight]))
            block.attention_out.weight.copy_(attention.wo.weight)
            block.mlp_out.weight.copy_(ffn.w_down.weight)
    tokens = torch.arange(20).view(2, 10) % 11
    torch.testing.assert_close(model(tokens), llama(tokens))


def test_the_example_optimizer_follows_its_formula(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    from lion import Lion

    rng = torch.Generator().manual_seed(0)
    p = torch.randn(5, dtype=torch.float64, generator=rng)
    optimizer, expected, momentum = Lion([p], lr=0.1, betas=(0.8, 0.9), weight_decay=0.3), p.clone(), 0
    for _ in range(5):
        p.grad = torch.randn(5, dtype=torch.float64, generator=rng)
        expected = expected - 0.1 * ((0.8 * momentum + 0.2 * p.grad).sign() + 0.3 * expected)
        momentum = 0.9 * momentum + 0.1 * p.grad
        optimizer.step()
    torch.testing.assert_close(p, expected, rtol=1e-12, atol=0)
