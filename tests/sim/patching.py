"""Patch production code temporarily, to count what it does or to plant bugs."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

Patch = tuple[Any, str, Any]
"""(owner: a class or module, name of the attribute, what stands there meanwhile)"""


@contextlib.contextmanager
def apply_patches(*changes: Patch) -> Iterator[None]:
    before = [(owner, name, owner.__dict__[name]) for owner, name, _ in changes]
    try:
        for owner, name, value in changes:
            setattr(owner, name, value)
        yield
    finally:
        for owner, name, value in reversed(before):
            setattr(owner, name, value)


def wrap_attribute(owner: Any, name: str, wrap: Callable[[Callable[..., Any]], Callable[..., Any]]) -> Patch:
    """Return a patch that replaces the attribute with `wrap(its current value)`."""
    return owner, name, wrap(owner.__dict__[name])


def replace_method(instance: object, name: str, replacement: Callable[..., Any]) -> None:
    """Replace a method of one object. Fails if there is none, so that a rename cannot silently disable the hook."""
    assert hasattr(instance, name), f"{type(instance).__name__} has no method {name}"
    setattr(instance, name, replacement)
