"""`data.tokenizer` alone determines the commit, the EOS token, the vocabulary size and the cache folder."""

import hashlib
import threading
from collections.abc import Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from llama_c4.commands.main import main
from llama_c4.commands.prepare import minimize_overrides
from llama_c4.config.composition import tokenizer_defaults
from llama_c4.config.composition.hydra_compose import compose_hydra
from llama_c4.config.errors import ConfigError, DataError
from llama_c4.config.overrides.from_config import to_overrides
from llama_c4.config.pretrained import tokenizer_files
from llama_c4.config.pretrained.source import find_pretrained
from llama_c4.launch.api_arguments import to_run_config
from llama_c4.run.checks.data import open_run_cache
from llama_c4.run.compose import compose_config
from tests import hub_guard
from tests.config.composition.input_files import write_tokenizer
from tests.data.small_corpus import text

COMMIT, TAGGED = "1" * 40, "2" * 40
SIZE = 322
FILES = ["model=tiny", "data=files", "data.files=text.txt", "data.separator=---", "data.prepare_processes=1"]


def derive(*overrides: str) -> tuple[Any, ...]:
    config: Any = compose_config(overrides)
    return config.data.tokenizer_revision, config.data.eos_token, config.model.vocab_size, config.data.cache_dir


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("text.txt").write_text("\n---\n".join(text(seed) for seed in range(120)))


@pytest.mark.parametrize(
    ("files", "eos_token"),
    [
        ({"tokenizer_config": {"eos_token": "<end>"}, "config": {"eos_token_id": 0}}, "<end>"),
        ({"tokenizer_config": {"eos_token": {"content": "<end>"}}}, "<end>"),
        ({"tokenizer_config": {"eos_token": None}, "config": {"eos_token_id": [320, 0]}}, "<end>"),
        ({"special_tokens_map": {"eos_token": "<end>"}}, "<end>"),
        ({"config": {"eos_token_id": 321}}, "${oc.env:HOME}"),
        ({"config": [], "manifest": {"tokenizer": None}}, "</s>"),
    ],
)
def test_a_folder_gives_its_eos_token_and_size(files: dict[str, Any], eos_token: str) -> None:
    write_tokenizer(Path("mine"), **files)
    for path in ("mine", "mine/tokenizer.json"):
        assert derive("data=sample", f"data.tokenizer={path}") == (None, eos_token, SIZE, "outputs/caches/sample-322")


@pytest.mark.parametrize(
    ("declared", "eos_token"), [("<end>", "<end>"), (None, "${oc.env:HOME}"), ("<absent>", "${oc.env:HOME}")]
)
def test_a_model_and_its_tokenizer_give_the_same_eos_token(declared: str | None, eos_token: str) -> None:
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = {"model_type": "llama", "vocab_size": SIZE, "eos_token_id": [321, 0], **sizes}
    write_tokenizer(Path("mine"), config=config, tokenizer_config={"eos_token": declared})
    model = find_pretrained("mine")
    assert model is not None and model.read_eos_token() == derive("data.tokenizer=mine/")[1] == eos_token


@pytest.mark.slow
def test_a_local_preparation_does_not_contact_the_hub(monkeypatch: pytest.MonkeyPatch) -> None:
    write_tokenizer(Path("mine"))
    requests = []
    monkeypatch.setattr("huggingface_hub.hf_hub_download", lambda *args, **_: requests.append(args))
    forget_downloads()
    overrides = ["data.tokenizer=mine/tokenizer.json", "data.tokenizer_revision=null"]
    assert main(["prepare", *FILES, *overrides]) == 0
    minimize_overrides(["data=c4_files", "data.files=en", *overrides])  # its default tokenizer is on the Hub
    assert not requests


@pytest.mark.slow
def test_explicit_settings_win_and_survive_conversion_to_overrides() -> None:
    write_tokenizer(Path("mine"), config={"eos_token_id": 320})
    overrides = ["data.tokenizer=mine/", "data.eos_token=</s>", "model.vocab_size=32000"]
    assert derive(*overrides) == (None, "</s>", 32000, "outputs/caches/c4")
    config = compose_config(overrides)
    assert compose_config(to_overrides(config)) == config


def test_settings_that_already_fit_the_tokenizer_are_kept() -> None:
    write_tokenizer(Path("mine"), config={"eos_token_id": 320})
    assert derive("data.tokenizer=mine/", f"model.vocab_size={SIZE}")[1] == "</s>"


@pytest.mark.slow
def test_settings_in_a_file_apply_only_to_the_tokenizer_of_that_file() -> None:
    write_tokenizer(Path("a"))
    write_tokenizer(Path("b"), config={"eos_token_id": 320})
    Path("experiment").mkdir()
    Path("experiment/mine.yaml").write_text("data: {tokenizer: a/, eos_token: </s>}\nmodel: {vocab_size: 384}")
    assert derive("--config-dir=.", "experiment=mine")[1:3] == ("</s>", 384)
    assert derive("--config-dir=.", "experiment=mine", "data.tokenizer=b/")[1:3] == ("<end>", SIZE)


@pytest.mark.slow
def test_a_hydra_application_gets_the_same_settings() -> None:
    write_tokenizer(Path("mine"), config={"eos_token_id": 320})
    overrides = ["data=sample", "data.tokenizer=mine/"]
    assert to_run_config("train", compose_hydra(overrides)) == compose_config(overrides)


def test_a_corrupt_configuration_is_named() -> None:
    write_tokenizer(Path("mine"))
    Path("mine/tokenizer_config.json").write_text("{")
    with pytest.raises(ConfigError, match=r"tokenizer_config\.json cannot be read.*data\.eos_token"):
        compose_config(["data.tokenizer=mine/"])


@pytest.mark.slow
def test_the_cache_replaces_a_missing_tokenizer_file() -> None:
    write_tokenizer(Path("mine"), config={"eos_token_id": 320})
    overrides = [*FILES, "data.tokenizer=mine/"]
    assert main(["prepare", *overrides]) == 0
    config = compose_config(overrides)
    Path("mine").rename("gone")
    assert compose_config(overrides) == config and open_run_cache(config).eos_id == 320


class Hub(BaseHTTPRequestHandler):
    """Serve the folder `repository` as the model org/name, and deny access to org/gated."""

    def do_GET(self) -> None:
        _, _, name, _, revision, filename = self.path.split("/")
        commit = {"main": COMMIT, COMMIT: COMMIT, "v1": TAGGED, TAGGED: TAGGED}.get(revision)
        file = Path("repository", filename)
        is_found = name == "name" and commit is not None and file.exists()
        content = file.read_bytes() if is_found else b""
        self.send_response(200 if is_found else 403 if name == "gated" else 404)
        headers = {"X-Repo-Commit": commit, "ETag": hashlib.sha1(content).hexdigest()} if is_found else {}
        for key, value in {"Content-Length": len(content), **headers}.items():
            self.send_header(key, str(value))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    do_HEAD = do_GET

    def log_message(self, format: str, *args: Any) -> None:
        pass


def forget_downloads() -> None:
    tokenizer_defaults._download_once.cache_clear()
    tokenizer_files._download_once.cache_clear()


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Point the real client at a local server and an empty Hub cache."""
    import huggingface_hub

    write_tokenizer(tmp_path / "repository", config={"eos_token_id": 320})
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        options = {"endpoint": f"http://127.0.0.1:{server.server_port}", "cache_dir": tmp_path / "hf", "token": False}
        monkeypatch.setattr(huggingface_hub, "hf_hub_download", partial(huggingface_hub.hf_hub_download, **options))
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
        yield
        server.shutdown()
    forget_downloads()


@pytest.mark.slow
@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize(
    ("overrides", "commit", "cache_dir"),
    [
        (["model=20m"], COMMIT, "c4-org--name"),
        (["data=c4_files", "data.files=en", "data.tokenizer_revision=main"], COMMIT, "c4_files-org--name"),
        (["data=sample", "data.tokenizer_revision=null"], COMMIT, "sample-org--name"),
        (["data=sample_rows", f"data.tokenizer_revision={TAGGED}"], TAGGED, "sample_rows-org--name-1024"),
        (["data=hub", "data.dataset=a/b", "data.tokenizer_revision=v1"], TAGGED, "a/b-org--name@v1"),
        (["data=fineweb_edu", "data.tokenizer=org/name@v1"], TAGGED, "fineweb_edu-org--name@v1"),
        (["experiment=demo"], COMMIT, "sample-org--name"),
    ],
)
def test_a_hub_name_is_enough(overrides: list[str], commit: str, cache_dir: str) -> None:
    assert derive("data.tokenizer=org/name", *overrides) == (commit, "<end>", SIZE, f"outputs/caches/{cache_dir}")


@pytest.mark.slow
@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize("extra", [[], ["data.tokenizer_revision=v1"], ["data.cache_dir=here"]])
def test_training_finds_the_cache_without_the_hub(extra: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    overrides = [*FILES, "data.tokenizer=org/name", *extra]
    assert main(["prepare", *overrides, "model.vocab_size=384"]) == 0
    online = compose_config(overrides)
    forget_downloads()
    monkeypatch.setattr("huggingface_hub.hf_hub_download", lambda *_, **__: pytest.fail("the Hub was contacted"))
    assert compose_config(overrides) == online
    cache = open_run_cache(online)
    assert (cache.vocab_size, cache.eos_id, online.model.vocab_size) == (SIZE, 320, SIZE)
    assert open_run_cache(compose_config([*overrides, "model.vocab_size=384"])).identity == cache.identity
    with pytest.raises(DataError, match="vocab_size: 322 in the cache, 300 requested"):
        open_run_cache(compose_config([*overrides, "model.vocab_size=300"]))


@pytest.mark.slow
@pytest.mark.usefixtures("hub")
def test_a_fully_specified_tokenizer_keeps_the_default_folder() -> None:
    overrides = ["data.tokenizer=org/name", f"data.tokenizer_revision={COMMIT}", f"model.vocab_size={SIZE}"]
    assert derive(*overrides) == (COMMIT, "</s>", SIZE, "outputs/caches/c4")


@pytest.mark.slow
@pytest.mark.usefixtures("hub")
def test_denied_missing_and_offline_are_distinguished(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match=r"^data.tokenizer=org/gated: .*denied access \(HTTP 403\)"):
        compose_config(["data.tokenizer=org/gated"])
    with pytest.raises(ConfigError, match=r"^data.tokenizer=org/typo: .*\(HTTP 404\)"):
        compose_config(["data.tokenizer=org/typo"])
    with pytest.raises(ConfigError, match=r"data.tokenizer_revision=v9 \(HTTP 404\)"):
        compose_config(["data.tokenizer=org/name", "data.tokenizer_revision=v9"])
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    with pytest.raises(ConfigError, match="HF_HUB_OFFLINE is set"):
        compose_config(["data.tokenizer=org/name"])


@pytest.mark.slow
@pytest.mark.usefixtures("hub")
def test_shortening_overrides_reuses_the_downloads_of_the_command() -> None:
    overrides = ["data=sample", "data.tokenizer=org/name", "data.tokenizer_revision=v1"]
    assert derive(*minimize_overrides(overrides)) == derive(*overrides)


@pytest.mark.slow
@pytest.mark.usefixtures("hub")
def test_the_guard_of_fast_tests_allows_only_local_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    with hub_guard.forbid_remote_requests():
        assert derive("data.tokenizer=org/name")[0] == COMMIT
    monkeypatch.setattr(hub_guard, "LOCAL_HOSTS", set())  # the mock server now counts as remote
    with (
        pytest.raises(pytest.fail.Exception, match="a fast test requested"),
        hub_guard.forbid_remote_requests(),
        pytest.raises(ConfigError, match="remote request"),
    ):
        derive("data.tokenizer=org/name@v1")
