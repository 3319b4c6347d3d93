"""The worker process of `EncoderPool`, which tokenizes documents until its stdin closes.

It reads pickles from stdin (the encoder settings, then batches of documents) and writes one response per batch to
stdout. Stdin closes even if the parent is killed, so a worker outlives its parent by at most one batch.
"""

import contextlib
import os
import pickle
import signal
import sys

from llama_c4.config.errors import DataError
from llama_c4.data.tokenization.document_encoder import DocumentEncoder


def main() -> None:
    """Serve batches. A response is `("tokens", (tokens, ends))`, or `("error", message)` for a DataError."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent decides when to stop
    requests = sys.stdin.buffer
    responses = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # stray output goes to stderr, where it cannot corrupt the responses
    with contextlib.suppress(EOFError, pickle.UnpicklingError, BrokenPipeError):
        encoder = DocumentEncoder(pickle.load(requests))
        while True:
            texts = pickle.load(requests)
            try:
                response: tuple[str, object] = ("tokens", encoder.encode(texts))
            except DataError as error:
                response = ("error", str(error))
            pickle.dump(response, responses, protocol=5)
            responses.flush()
    os._exit(0)  # skips flushing a response that the parent will not read
