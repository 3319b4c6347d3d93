"""Keep the Hugging Face client of this process away from other machines. Mock servers on this one stay reachable."""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib.util import find_spec
from typing import Any

import pytest

LOCAL_HOSTS = {"127.0.0.1", "localhost", "::1"}


@cache
def _list_transports() -> list[Any]:
    """List the transport classes of the HTTP libraries that releases of `huggingface_hub` use."""
    return [importlib.import_module(name).HTTPTransport for name in ("httpx", "httpx2") if find_spec(name)]


@contextmanager
def forbid_remote_requests() -> Iterator[None]:
    """Stop each remote request before it is sent, and fail at the end even if the caller has handled the error."""
    urls: list[str] = []
    with pytest.MonkeyPatch.context() as patch:
        for transport in _list_transports():

            def handle_request(self: Any, request: Any, send: Any = transport.handle_request) -> Any:
                if request.url.host not in LOCAL_HOSTS:
                    urls.append(str(request.url))
                    raise RuntimeError(f"remote request in a fast test: {request.url}")
                return send(self, request)

            patch.setattr(transport, "handle_request", handle_request)
        yield
    if urls:
        pytest.fail(f"a fast test requested {urls[0]}. Use a mock Hub, or mark the test as slow.")
