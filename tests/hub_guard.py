"""Keep the Hugging Face client of this process away from other machines. Mock servers on this one stay reachable."""

from collections.abc import Iterator
from contextlib import contextmanager

import httpx2
import pytest

LOCAL_HOSTS = {"127.0.0.1", "localhost", "::1"}


@contextmanager
def forbid_remote_requests() -> Iterator[None]:
    """Stop each remote request before it is sent, and fail at the end even if the caller has handled the error."""
    urls: list[str] = []
    send = httpx2.HTTPTransport.handle_request

    def handle_request(transport: httpx2.HTTPTransport, request: httpx2.Request) -> httpx2.Response:
        if request.url.host not in LOCAL_HOSTS:
            urls.append(str(request.url))
            raise RuntimeError(f"remote request in a fast test: {request.url}")
        return send(transport, request)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(httpx2.HTTPTransport, "handle_request", handle_request)
        yield
    if urls:
        pytest.fail(f"a fast test requested {urls[0]}. Use a mock Hub, or mark the test as slow.")
