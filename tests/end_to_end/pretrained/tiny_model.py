"""A tiny model in the transformers format, and a local server that serves it like the Hugging Face Hub."""

import hashlib
import json
import threading
from collections.abc import Callable, Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from llama_c4.model.llama import build_llama_config, build_model
from llama_c4.storage.checkpoint.huggingface import export_hugging_face
from tests.data.small_corpus import EOS, tokenizer

COMMIT = "c0ffee" * 6 + "0123"
QUICK = [
    "analysis.probe_sequences=2", "analysis.context_length=8", "analysis.eigenvalues=1", "analysis.max_products=2",
    "analysis.density_samples=1", "analysis.density_steps=2",
]  # fmt: skip


def edit_json(file: Path, **changes: Any) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A transformers folder with a tokenizer, grouped-query attention, and no llama_c4 config."""
    small = tokenizer()
    config = build_llama_config(
        vocab_size=small.vocab_size, context_length=64, num_layers=1, hidden_size=16, num_heads=2, num_kv_heads=1,
        intermediate_size=8, init_std=0.5,
    )  # fmt: skip
    weights, path = build_model(config, seed=0).state_dict(), tmp_path / "model"
    export_hugging_face(weights, config, path, tokenizer_json=small.data, eos_token=EOS, eos_id=small.eos_id)
    return path


class Hub(HTTPServer):
    """Serves `folder` as the model `org/tiny`, denies `org/gated` and `org/expired`, and records the requests."""

    def __init__(self, folder: Path, cache: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.folder, self.cache, self.requested = folder, cache, list[str]()


class _Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_HEAD(self) -> None:
        repository, _, rest = self.path.lstrip("/").partition("/resolve/")
        revision, _, name = rest.partition("/")
        self.server.requested.append(name)
        file = self.server.folder / name
        exists = repository == "org/tiny" and revision in ("main", "v1", COMMIT) and file.is_file()
        content = file.read_bytes() if exists else b""
        self.send_response(200 if exists else {"org/gated": 403, "org/expired": 401}.get(repository, 404))
        if repository == "org/expired":
            self.send_header("X-Error-Message", "User Access Token is expired")
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header("ETag", hashlib.sha256(content).hexdigest())
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    do_GET = do_HEAD

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture
def hub(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    """Direct the real Hub client to a local server and an empty cache, in an empty working directory."""
    import huggingface_hub

    with Hub(folder, tmp_path / "hub_cache") as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        options = {"endpoint": f"http://127.0.0.1:{server.server_port}", "cache_dir": server.cache, "token": False}
        monkeypatch.setattr(huggingface_hub, "hf_hub_download", partial(huggingface_hub.hf_hub_download, **options))
        monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        (tmp_path / "work").mkdir()
        monkeypatch.chdir(tmp_path / "work")
        yield server
        server.shutdown()


def edit_tensors(changes: Callable[[dict[str, torch.Tensor]], dict[str, Any]]) -> Callable[[Path], None]:
    """Return a function that replaces tensors in a folder's weights file; None removes a tensor."""

    def edit(folder: Path) -> None:
        tensors = {name: tensor.clone() for name, tensor in load_file(folder / "model.safetensors").items()}
        kept = {name: tensor for name, tensor in (tensors | changes(tensors)).items() if tensor is not None}
        save_file(kept, folder / "model.safetensors")

    return edit
