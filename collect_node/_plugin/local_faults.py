"""Decides whether an error may lie with the host on which it arose, so that the mesh tries another one.

That is so for a connection that cannot be made, an address that the server does not admit, and a library or a program
that is missing. It is not so for a wrong password, bad data or a rate limit. A plugin says it with one of the codes
below, or with `fault=LOCAL_FAULT`. Functions, programs and foreign drivers know neither, so their errors are
recognized by their causes, and by the words of the operating system and of common libraries.
"""

import errno
import re
import socket
from collections.abc import Iterator

from collect_node._plugin.errors import NOT_ADMITTED, CollectError, Retryable
from collect_node._plugin.functions import MissingCode
from collect_node._plugin.options import MissingPackage

_NO_CONNECTION_CODES = frozenset({"connection", "network", "timeout", "unreachable"})
"""Only of a `Retryable`. A `Permanent` timeout, for example, is that of a slow statement."""
_VAGUE_CODES = frozenset(
    {"error", "exception", "function", "options", "permanent", "plugin", "program", "retryable", "role", "store"}
)
"""The codes of errors that may wrap any other. Every other code is taken at its word."""
_LOCAL_CLASSES = (ImportError, MissingCode, MissingPackage, ConnectionError, TimeoutError, socket.gaierror)
_NO_ROUTE = frozenset({errno.EADDRNOTAVAIL, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH})
_LOCAL_WORDS = re.compile(
    r"connect(ion)? ?(refused|reset|timed? ?out)|(could not|couldn't|can't|failed to) connect|timeout expired"
    r"|no route to host|network is unreachable|error sending request"
    r"|name or service not known|failure in name resolution|could not (resolve|translate) host"
    r"|pg_hba\.conf|is not allowed to connect"
    r"|ModuleNotFoundError|ImportError|no module named|cannot open shared object|command not found|status 127",
    re.IGNORECASE,
)
_WRONG_PASSWORD = re.compile(r"(authentication|login) failed|access denied for user", re.IGNORECASE)
"""It outranks the words above, because a driver lists each address that it has tried before the login."""
_CREDENTIAL_WORDS = re.compile(r"token|key\b|password|credential|signature|scope|authenticat", re.IGNORECASE)
MAX_CAUSES = 20
"""A chain of exceptions may be a cycle."""


def may_be_local(error: BaseException) -> bool:
    """Check whether another host could succeed where this one has raised `error`."""
    for cause in _iter_causes(error):
        if isinstance(cause, CollectError):
            if cause.fault.may_be_local or cause.code == NOT_ADMITTED:
                return True
            if isinstance(cause, Retryable) and cause.give_up_after is not None:  # the server asks to wait
                return False
            if cause.code not in _VAGUE_CODES:
                return isinstance(cause, Retryable) and cause.code in _NO_CONNECTION_CODES

        if _WRONG_PASSWORD.search(str(cause)):
            return False
        has_no_route = isinstance(cause, OSError) and cause.errno in _NO_ROUTE
        if has_no_route or isinstance(cause, _LOCAL_CLASSES) or _LOCAL_WORDS.search(str(cause)):
            return True
    return False


def may_refuse_address(status: int, body: str = "") -> bool:
    """Check whether an HTTP answer may come from an IP allowlist. Some servers also answer 403 to a wrong key."""
    return status == 403 and not _CREDENTIAL_WORDS.search(body)


def _iter_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield the error and what has led to it, even if `from None` hides that from a traceback."""
    for _ in range(MAX_CAUSES):
        yield error
        cause = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__ or error.__context__
        if cause is None:
            return
        error = cause
