"""Record what is written to a pseudo-terminal."""

import os
import pty
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

END = b"<end of the recording>"


@contextmanager
def record_terminal():
    """Yield a terminal with a `descriptor` to write to. After the block, its `text` has the output.

    The terminal is read while it is open, because macOS buffers little and discards the rest on closing.
    """
    master, descriptor = pty.openpty()
    terminal = SimpleNamespace(descriptor=descriptor, text="")

    def read():
        output = b""
        while END not in output:
            output += os.read(master, 65_536)
        return output.partition(END)[0].decode()

    with ThreadPoolExecutor() as pool:
        reading = pool.submit(read)
        try:
            yield terminal
        finally:
            os.write(descriptor, END)
            terminal.text = reading.result()
            os.close(descriptor)
            os.close(master)
