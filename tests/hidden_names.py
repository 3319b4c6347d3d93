"""Hide private names of torch from llama_c4, as a release that renames them would. torch itself still finds them."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

import pytest


@contextmanager
def hide(owner: Any, *names: str) -> Iterator[None]:
    """Make reading the names fail in llama_c4's code: from a module, or from a class and all its instances.

    Calls for the same owner cannot be nested.
    """

    def is_hidden(requested: str) -> bool:
        return requested in names and sys._getframe(2).f_globals.get("__name__", "").startswith("llama_c4.")

    cls = type(owner) if isinstance(owner, ModuleType) else owner
    original = cls.__getattribute__

    def get_attribute(self: object, requested: str) -> Any:
        if is_hidden(requested):
            raise AttributeError(requested)
        return original(self, requested)

    class HiddenMethod:
        def __init__(self, name: str) -> None:
            self.name, self.method = name, getattr(owner, name)

        def __get__(self, instance: object, instance_type: type) -> Any:
            if is_hidden(self.name):
                raise AttributeError(self.name)
            return self.method.__get__(instance, instance_type)

    with pytest.MonkeyPatch.context() as patch:
        if isinstance(owner, ModuleType):
            patch.setattr(owner, "__class__", type(cls.__name__, (cls,), {"__getattribute__": get_attribute}))
        else:
            patch.setattr(owner, "__getattribute__", get_attribute)
            for name in names:
                if callable(getattr(owner, name, None)):
                    patch.setattr(owner, name, HiddenMethod(name))
        yield
