"""A local server that implements the Hub's read API, and a way to prepare its datasets with the real clients."""

import hashlib
import json
import os
import secrets
import subprocess
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit

import pytest

from tests.hub_guard import forbid_remote_requests

COMMIT = "1" * 40


class Hub(BaseHTTPRequestHandler):
    """Serve `server.repository` under any dataset name."""

    def do_GET(self):
        root, url = self.server.repository, urlsplit(self.path)
        parts = unquote(url.path).strip("/").split("/")
        path = root.joinpath(*parts[6 if parts[0] == "api" else 5 :])
        if not path.exists():
            self.reply(404, b"", {"X-Error-Code": "EntryNotFound"})
        elif parts[0] != "api":
            self.send_file(path)
        elif parts[4:5] == ["tree"]:
            children = path.glob("**/*" if "recursive=true" in url.query.lower() else "*")
            self.reply(200, json.dumps([self.describe(child) for child in sorted(children)]).encode(), {})
        else:
            self.reply(200, json.dumps({"id": "/".join(parts[2:4]), "sha": self.server.commit}).encode(), {})

    do_HEAD = do_GET

    def send_file(self, path):
        status = path.stat()
        first, last = self.headers.get("Range", "bytes=0-").removeprefix("bytes=").split("-")
        with path.open("rb") as file:
            file.seek(int(first))
            part = file.read(int(last or status.st_size) + 1 - int(first))
        version = hashlib.sha1(f"{path} {status.st_size} {status.st_mtime_ns}".encode()).hexdigest()
        self.reply(206 if "Range" in self.headers else 200, part, {"ETag": version})

    def log_message(self, *args):
        """Keep the requests out of a test's output."""

    def describe(self, path):
        name, kind = str(path.relative_to(self.server.repository)), "file" if path.is_file() else "directory"
        return {"type": kind, "path": name, "oid": self.server.commit, "size": path.stat().st_size}

    def reply(self, status, body, headers):
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), "X-Repo-Commit": self.server.commit, **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


@contextmanager
def serve(repository, handler, commit=COMMIT):
    """Serve the folder `repository`, and yield the server's URL."""
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        server.repository = repository
        server.commit = commit
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@contextmanager
def connect(repository, handler=Hub):
    """Point the clients of this process at a server for the folder `repository`."""
    import datasets
    from huggingface_hub import HfFileSystem, constants, file_download

    commit = secrets.token_hex(20)  # the clients remember what the files of a commit contain
    with serve(repository, handler, commit) as url, forbid_remote_requests(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(constants, "ENDPOINT", url)
        template = url + "/{repo_id}/resolve/{revision}/{filename}"
        patch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        patch.setattr(file_download, "HUGGINGFACE_CO_URL_TEMPLATE", template, raising=False)  # a copy, before 1.0
        patch.setattr(constants, "HF_HUB_CACHE", str(repository.parent / "hf"))
        patch.setattr(constants, "HF_HUB_OFFLINE", False)
        patch.setattr(datasets.config, "HF_ENDPOINT", url)
        patch.setattr(datasets.config, "HUB_DATASETS_URL", url + "/datasets/{repo_id}/resolve/{revision}/{path}")
        for switch in ("HF_HUB_OFFLINE", "HF_UPDATE_DOWNLOAD_COUNTS", "USE_PARQUET_EXPORT"):
            patch.setattr(datasets.config, switch, False)
        HfFileSystem.clear_instance_cache()
        try:
            yield
        finally:
            HfFileSystem.clear_instance_cache()


# Without these settings, datasets also contacts its download counter and the dataset viewer.
PREPARE = """
import sys, datasets
datasets.config.HF_UPDATE_DOWNLOAD_COUNTS = datasets.config.USE_PARQUET_EXPORT = False
from llama_c4.commands.main import main
sys.exit(main(["prepare", "model=tiny", "model.vocab_size=270", "data.prepare_processes=1", *sys.argv[1:]]))
"""


def prepare_remote(repository, python, *overrides, handler=Hub, prelude="", exit_code=0):
    """Run `prepare` against a server for the folder `repository`, and return the completed process."""
    with serve(repository, handler) as url:
        environment = {
            **os.environ,
            "HF_ENDPOINT": url,
            "HF_HOME": str(repository.parent / "hf"),
            "HF_HUB_OFFLINE": "0",
            "HF_DATASETS_OFFLINE": "0",
        }
        command = [python, "-c", prelude + PREPARE, *overrides]
        result = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert result.returncode == exit_code, result.stderr
    return result
