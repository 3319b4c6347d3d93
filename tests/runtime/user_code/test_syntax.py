"""The hash of a source file depends on what it does, and neither on its layout nor on the Python version."""

import pytest

from llama_c4.runtime.user_code.syntax import hash_source, list_imports

SAMPLE = b"""
import a.b as c
from . import d

@decorate(1, key=None)
class Model(Base, metaclass=Meta):
    size: int = 0x10

    async def step(self, x, /, y=-1.5e-3, *rest, z, **options) -> "str":
        global counter
        try:
            with open(x) as f, lock:
                yield {**options, None: b"\\x00", "\\u00e9": ...}, [v async for v in f if v][1:, ::2]
        except* (A, B) as error:
            raise C from error
        match x:
            case {"k": [1, *more]} | Point(x=None) if (n := len(y)) > 2:
                print(f"a" f"{x!r:>{y}.3f} {z=} {{}} {y:}" "b", f"", lambda *, q=1j: not q)
"""


def test_hash_is_pinned() -> None:
    assert hash_source(SAMPLE) == "309013cd4f8b8dee79d95315ee9a5d2328c2db79a3018e6519fbcf8a3816cd74"


@pytest.mark.parametrize(
    "variant",
    [
        b"def f(x):\r\n    return x * 0.5 + g('a')\r\n",
        b'\xef\xbb\xbf"""Docs."""\n# comment\ndef f(\n  x,\n):\n  """More."""\n  return (x * .5) + g("a")  # why\n',
        b"def f(x):\n    return x * 0.5 + g('a')\nif __name__ == '__main__':\n    f(3)\n",
    ],
)
def test_hash_ignores_layout_and_the_main_guard(variant: bytes) -> None:
    assert hash_source(variant) == hash_source(b"def f(x):\n    return x * 0.5 + g('a')\n")


def test_hash_distinguishes_different_programs() -> None:
    programs = [
        *("x = 1", "x = 1.0", "x = True", "x = '1'", "x = b'1'", "x = None", "y = 1", "x = [1]", "x = (1,)"),
        *("x = a[1:]", "x = a[:1]", "x = f'{a}'", "x = f'{a!r}'", "x = f'{a:1}'", "x = {**a}", "x = {None: a}"),
        *("if a:\n b()\n c()", "if a:\n b()\nc()", "if a:\n b()\nelse:\n c()", "def f(:", "def g(:"),
    ]
    assert len({hash_source(program.encode()) for program in programs}) == len(programs)


def test_imports_include_relative_and_nested_ones() -> None:
    source = b"""
import a.b
from . import c
from ..d import e
def f():
    import g
if __name__ == "__main__":
    import plots
"""
    assert list_imports(source, "p.q") == ("a.b", "g", "p.d.e", "p.q.c")
