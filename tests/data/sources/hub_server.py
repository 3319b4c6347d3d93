"""A local server that implements the Hub's read API, and a way to prepare its datasets with the real clients."""

import hashlib
import json
import os
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit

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
            content = path.read_bytes()
            first, last = self.headers.get("Range", "bytes=0-").removeprefix("bytes=").split("-")
            part = content[int(first) : int(last or len(content)) + 1]
            self.reply(206 if "Range" in self.headers else 200, part, {"ETag": hashlib.sha1(content).hexdigest()})
        elif parts[4:5] == ["tree"]:
            children = path.glob("**/*" if "recursive=true" in url.query.lower() else "*")
            self.reply(200, json.dumps([self.describe(child) for child in sorted(children)]).encode(), {})
        else:
            self.reply(200, json.dumps({"id": "/".join(parts[2:4]), "sha": COMMIT}).encode(), {})

    do_HEAD = do_GET

    def describe(self, path):
        name, kind = str(path.relative_to(self.server.repository)), "file" if path.is_file() else "directory"
        return {"type": kind, "path": name, "oid": COMMIT, "size": path.stat().st_size}

    def reply(self, status, body, headers):
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), "X-Repo-Commit": COMMIT, **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


# Without these settings, datasets also contacts its download counter and the dataset viewer.
PREPARE = """
import sys, datasets
datasets.config.HF_UPDATE_DOWNLOAD_COUNTS = datasets.config.USE_PARQUET_EXPORT = False
from llama_c4.commands.main import main
sys.exit(main(["prepare", "model=tiny", "model.vocab_size=270", "data.prepare_processes=1", *sys.argv[1:]]))
"""


def prepare_remote(repository, python, *overrides, handler=Hub, prelude="", exit_code=0):
    """Run `prepare` against a server for the folder `repository`, and return the completed process."""
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        server.repository = repository
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        environment = {
            **os.environ,
            "HF_ENDPOINT": f"http://127.0.0.1:{server.server_port}",
            "HF_HOME": str(repository.parent / "hf"),
            "HF_HUB_OFFLINE": "0",
            "HF_DATASETS_OFFLINE": "0",
        }
        command = [python, "-c", prelude + PREPARE, *overrides]
        result = subprocess.run(command, env=environment, capture_output=True, text=True)
        server.shutdown()
    assert result.returncode == exit_code, result.stderr
    return result
