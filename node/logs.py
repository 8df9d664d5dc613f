"""Gives each module its logger. It imports structlog only for the first line, which `collect copy` rarely writes."""

import contextlib
import functools
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import asyncio

_SILENCED_METHODS = frozenset({"debug", "info", "warning", "error", "exception"})
_is_quiet = False


class _LazyLogger:
    def __init__(self, name: str) -> None:
        self._name = name

    @functools.cached_property
    def _logger(self) -> Any:
        import structlog

        return structlog.get_logger(self._name)

    def __getattr__(self, method: str) -> Any:
        if not _is_quiet or method.startswith("_"):
            return getattr(self._logger, method)
        if method in _SILENCED_METHODS:
            return _drop_line
        import structlog

        return getattr(structlog.wrap_logger(structlog.WriteLogger(sys.stderr)), method)


def get_logger(name: str = "") -> Any:
    """Return a logger with the methods of structlog's."""
    return _LazyLogger(name)


@contextlib.contextmanager
def keep_only_critical_logs() -> Iterator[None]:
    """Within the block, drop all other lines of this process, and write the critical ones to standard error."""
    global _is_quiet  # noqa: PLW0603 -- a fact about the process
    _is_quiet = True
    try:
        yield
    finally:
        _is_quiet = False


def report_loop_error(loop: "asyncio.AbstractEventLoop", context: dict[str, Any]) -> None:
    """Handle an exception of an event loop as usual, unless it is that of a connection which nobody waits for.

    If a task is cancelled just when its TLS handshake fails, uvloop would print that failure with a traceback.
    """
    is_abandoned = context["message"] == "Future exception was never retrieved"
    if not (is_abandoned and isinstance(context.get("exception"), OSError)):
        loop.default_exception_handler(context)


def _drop_line(*_: object, **__: object) -> None:
    pass
