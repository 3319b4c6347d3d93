"""Keep the Hugging Face client of this process away from other machines. Mock servers on this one stay reachable."""

import importlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib.metadata import version
from importlib.util import find_spec
from typing import Any
from urllib.parse import urlsplit

import pytest

LOCAL_HOSTS = {"127.0.0.1", "localhost", "::1"}


@cache
def _list_transports() -> list[tuple[Any, str]]:
    """List the class and the sending method of each HTTP library that releases of `huggingface_hub` use."""
    if version("huggingface_hub").startswith("0."):
        return [(importlib.import_module("requests.adapters").HTTPAdapter, "send")]
    modules = [importlib.import_module(name) for name in ("httpx", "httpx2") if find_spec(name)]
    return [(module.HTTPTransport, "handle_request") for module in modules]


@contextmanager
def forbid_remote_requests() -> Iterator[None]:
    """Stop each remote request before it is sent, and fail at the end even if the caller has handled the error."""
    urls: list[str] = []
    with pytest.MonkeyPatch.context() as patch:
        for transport, method in _list_transports():
            original = getattr(transport, method)

            def handle_request(self: Any, request: Any, send: Any = original, **options: Any) -> Any:
                if urlsplit(str(request.url)).hostname not in LOCAL_HOSTS:
                    urls.append(str(request.url))
                    raise RuntimeError(f"remote request in a fast test: {request.url}")
                return send(self, request, **options)

            patch.setattr(transport, method, handle_request)
        yield
    if urls:
        pytest.fail(f"a fast test requested {urls[0]}. Use a mock Hub, or mark the test as slow.")
