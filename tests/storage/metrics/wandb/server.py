"""A local mock of the W&B server, with the operations that runs, sweeps and workspaces need."""

import gzip
import itertools
import json
import re
import threading
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import yaml


class WandbServer(ThreadingHTTPServer):
    """A mock server that records what clients upload.

    It keeps the rows, summary, settings and exit code of each run, the saved views, the sweep's YAML, and the sweep
    points that no agent has taken yet. It answers the next requests with the HTTP statuses in `failures`, and rejects
    the run ids in `deleted` as in https://github.com/wandb/wandb/issues/10669. `received` has every request,
    and `ends` how each attempt of a run has ended. Uploads of rows wait while `accepts_rows` is cleared. `stopped`
    has the runs whose "Stop run" was pressed, and `stream_answer` replaces the answer and status of each upload.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.rows: dict[str, list[dict[str, Any]]] = defaultdict(list)
        self.summaries: dict[str, str] = {}
        self.views: list[dict[str, Any]] = []
        self.runs: dict[str, dict[str, Any]] = defaultdict(dict)
        self.exit_codes: dict[str, int] = {}
        self.ends: dict[str, list[tuple[int, str | None, bool]]] = defaultdict(list)
        self.preempting: set[str] = set()
        self.logs: dict[str, str] = defaultdict(str)
        self.received = bytearray()
        self.accepts_rows = threading.Event()
        self.accepts_rows.set()
        self.failures: list[int] = []
        self.deleted: set[str] = set()
        self.system_metrics: dict[str, list[dict[str, Any]]] = defaultdict(list)
        self.stopped: set[str] = set()
        self.stream_answer: tuple[Any, int] | None = None
        self.rejects_last_upload = False
        self.stop_answers: list[bool] = []
        self.sweep = ""
        self.points: list[dict[str, Any]] = []
        self.url = f"http://127.0.0.1:{self.server_port}"

    def answer(self, operation: str, variables: dict[str, Any]) -> dict[str, Any]:
        """Answer a GraphQL operation. Operations without special handling get the viewer record."""
        run = variables.get("name")
        project = {"id": "1", "name": "tests", "entity": {"id": "1", "name": "lab"}}
        head = {"id": "1", "name": run, "displayName": run, "historyLineCount": len(self.rows.get(str(run), []))}
        if operation == "RunResumeStatus":
            history = {
                "summaryMetrics": self.summaries.get(str(run), "{}"),
                "historyTail": json.dumps([json.dumps(row) for row in self.rows.get(str(run), [])[-1:]]),
                "eventsTail": "[]",
                "eventsLineCount": 0,
                "logLineCount": 0,
                "config": "{}",
                "tags": [],
                "wandbConfig": '{"t": 1}',
            }
            return {"model": project | {"bucket": head | history if run in self.rows else None}}
        if operation == "RunStoppedStatus":
            self.stop_answers.append(run in self.stopped)
            return {"project": {"run": {"stopped": self.stop_answers[-1]}}}
        if operation == "UpsertSweep":
            self.create_sweep(variables["config"])
            project["name"] = variables["projectName"]
            return {"upsertSweep": {"sweep": {"name": "sweep1", "project": project}, "configValidationWarnings": []}}
        if operation == "SweepWithRuns":
            return {"project": {"sweep": {"id": "1", "name": "sweep1", "config": self.sweep, "runs": {"edges": []}}}}
        if operation == "CreateAgent":
            return {"createAgent": {"agent": {"id": "agent1"}}}
        if operation == "Heartbeat":
            is_busy = json.loads(variables["runState"])
            commands = [] if is_busy else [self.points.pop(0) if self.points else {"type": "exit"}]
            return {"agentHeartbeat": {"agent": {"id": "agent1"}, "commands": json.dumps(commands)}}
        if operation == "UpsertBucket":
            self.runs[str(run)] |= {key: value for key, value in variables.items() if value is not None}
            project |= {
                "name": variables.get("project"),
                "entity": {"id": "1", "name": variables.get("entity") or "lab"},
            }
            head |= {"displayName": variables.get("displayName"), "sweepName": variables.get("sweep")}
            return {"upsertBucket": {"bucket": head | {"project": project}, "inserted": run not in self.rows}}
        if operation == "CreateRunFiles":
            files = [{"name": name, "uploadUrl": f"{self.url}/file"} for name in variables["files"]]
            return {"createRunFiles": {"runID": "1", "uploadHeaders": [], "files": files}}
        if "upsertView" in operation:
            self.views.append(variables)
            return {"upsertView": {"view": {"id": "view", "name": "abc"}, "inserted": True}}
        return {"viewer": {"id": "1", "entity": "lab", "username": "me", "flags": "{}", "teams": {"edges": []}}}

    def create_sweep(self, text: str) -> None:
        """Queue the grid of a sweep, with the run ids point0, point1, …."""
        self.sweep, sweep = text, yaml.safe_load(text)
        for number, point in enumerate(_expand_grid(sweep)):
            args = {key: {"value": value} for key, value in point.items()}
            self.points.append({"type": "run", "run_id": f"point{number}", "program": sweep["program"], "args": args})

    def read_config(self, run: str) -> dict[str, Any]:
        """Return the config that a run has uploaded last."""
        return {key: entry["value"] for key, entry in json.loads(self.runs[run]["config"]).items()}

    def read_state(self, run: str) -> str | None:
        """Return the `state` in a run's summary."""
        return json.loads(self.summaries.get(run, "{}")).get("state")

    def end(self, run: str, exit_code: int) -> None:
        """Record an attempt's exit code, its state and whether it was marked as preempting."""
        self.exit_codes[run] = exit_code
        self.ends[run].append((exit_code, self.read_state(run), run in self.preempting))
        self.preempting.discard(run)

    def take(self, run: str, files: dict[str, Any]) -> None:
        """Append the uploaded chunks of a run's history, log and summary files."""
        if history := files.get("wandb-history.jsonl"):
            self.accepts_rows.wait()
            assert history["offset"] == len(self.rows[run])
            self.rows[run] += map(json.loads, history["content"])
        if events := files.get("wandb-events.jsonl"):
            self.system_metrics[run] += map(json.loads, events["content"])
        if log := files.get("output.log"):
            self.logs[run] += "\n".join(log["content"])
        if summary := files.get("wandb-summary.json"):
            self.summaries[run] = summary["content"][-1]


def _expand_grid(node: dict[str, Any]) -> list[Any]:
    if "parameters" not in node:
        return node["values"] if "values" in node else [node["value"]]
    axes = node["parameters"]
    return [dict(zip(axes, values, strict=True)) for values in itertools.product(*map(_expand_grid, axes.values()))]


class _Handler(BaseHTTPRequestHandler):
    server: WandbServer

    def do_POST(self) -> None:
        content, answer = self._content(), dict[str, Any]()
        if self.path == "/graphql" and self.server.failures:
            self._respond(answer, self.server.failures.pop())
            return
        if self.path == "/graphql":
            request = json.loads(content)
            operation = re.match(r"\s*(?:query|mutation)\s+(\w+)", request["query"])
            name = operation[1] if operation and "upsertView" not in request["query"] else request["query"]
            variables = request.get("variables") or {}
            if name == "UpsertBucket" and variables.get("name") in self.server.deleted:
                message = f"run {variables['name']} was previously created and deleted; try a new run id"
                self._respond({"errors": [{"message": message}]}, 409)
                return
            answer = {"data": self.server.answer(name, variables)}
        elif stream := re.fullmatch(r"/files/[^/]+/[^/]+/([^/]+)/file_stream", self.path):
            if self.server.stream_answer is not None:
                self._respond(*self.server.stream_answer)
                return
            if self.server.rejects_last_upload and json.loads(content).get("complete"):
                self._respond({}, 401)
                return
            answer = {"stopped": stream[1] in self.server.stopped}
            self.server.take(stream[1], json.loads(content).get("files") or {})
            if json.loads(content).get("preempting"):
                self.server.preempting.add(stream[1])
            if (code := json.loads(content).get("exitcode")) is not None:
                self.server.end(stream[1], code)
        self._respond(answer)

    def do_PUT(self) -> None:
        self._content()
        self._respond({})

    def _content(self) -> bytes:
        content = self.rfile.read(int(self.headers["Content-Length"] or 0))
        if self.headers["Content-Encoding"] == "gzip":
            content = gzip.decompress(content)
        self.server.received.extend(f"{self.path}\n{self.headers}".encode() + content)
        return content

    def _respond(self, answer: dict[str, Any], status: int = 200) -> None:
        body = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Retry-After", "0")
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *args: object) -> None:
        """Suppress request logging."""
