"""The project folder in which the toy runs train."""

import json
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch

from llama_c4.commands.main import main
from tests.combinations.features import build_overrides
from tests.combinations.runs import VALIDATION_TOKENS
from tests.user_project import open_project

pytest.register_assert_rewrite("tests.combinations.checks")


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Work in a folder with the examples, a token cache, a mixing matrix and a Hugging Face model."""
    with open_project(tmp_path_factory.mktemp("combinations")):
        assert main(["examples"]) == 0
        write_random_walks(Path("tokens"))
        assert main(["prepare", *build_overrides({}, "training.total_tokens=65536")]) == 0
        Path("mixing.json").write_text(json.dumps([[0.5, 0.5, 0], [0, 0.5, 0.5], [0.5, 0, 0.5]]))
        write_gpt2(Path("gpt2-toy"))
        yield


def write_random_walks(folder: Path) -> None:
    """Write tokens that have four successors each, which a model starts to learn within a few updates."""
    folder.mkdir()
    rng = np.random.default_rng(0)
    for split, num_tokens in {"train": 65536, "val": VALIDATION_TOKENS}.items():
        steps = rng.integers(1, 5, size=num_tokens + 1)
        tokens = steps.cumsum() % 64
        tokens.astype("uint16").tofile(folder / f"{split}.bin")


def write_gpt2(folder: Path) -> None:
    """Write a GPT-2 with its default dropout."""
    import transformers

    transformers.utils.logging.disable_progress_bar()
    config = transformers.GPT2Config(
        vocab_size=64, n_positions=256, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
    )
    torch.manual_seed(0)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)
