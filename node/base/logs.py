"""Gives each module its logger, and keeps the values of requests out of the log.

It imports structlog only for the first line, which `collect copy` rarely writes.
"""

import contextlib
import functools
import logging
import sys
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from plugins.shared.options.decoding import MASK
from plugins.shared.options.masking import REQUEST_TABLES, mask_requests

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


def mask_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a log line without the values of URL parameters and headers."""
    return {name: MASK if name in REQUEST_TABLES else _mask_field(value) for name, value in fields.items()}


def _mask_field(value: object) -> object:
    if isinstance(value, Mapping):
        return mask_fields(value)
    if isinstance(value, list | tuple):
        return [_mask_field(item) for item in value]
    text = value if isinstance(value, str) else repr(value)
    masked = mask_requests(text)
    return value if masked == text else masked


class _MaskingFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return mask_requests(super().format(record))


def mask_library_logs() -> None:
    """Mask what libraries log in a worker, whose standard error is the node's log."""
    assert logging.lastResort is not None
    logging.lastResort.setFormatter(_MaskingFormatter())


def report_loop_error(loop: "asyncio.AbstractEventLoop", context: dict[str, Any]) -> None:
    """Handle an exception of an event loop as usual, unless it is that of a connection which nobody waits for.

    If a task is cancelled just when its TLS handshake fails, uvloop would print that failure with a traceback.
    """
    is_abandoned = context["message"] == "Future exception was never retrieved"
    if not (is_abandoned and isinstance(context.get("exception"), OSError)):
        loop.default_exception_handler(context)


def _drop_line(*_: object, **__: object) -> None:
    pass
