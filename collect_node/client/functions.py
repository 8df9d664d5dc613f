"""Lets `collect copy` call the functions of this process, such as lambdas, closures and the functions of a notebook.

The functions are not sent, so they may use open connections and other objects that exist only here. Each is served
by a thread at a socket in a private folder. A request is None, for a description of the function, a list of rows,
or an Arrow table. The functions are called one at a time.

The name of a socket ends with a digest of its function. It becomes part of the copy, so that a call with other code
does not continue the result of an earlier one.
"""

import contextlib
import dis
import functools
import hashlib
import inspect
import re
import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal
from types import CodeType, FunctionType, ModuleType
from typing import Any

from collect_node._plugin.functions import (
    LIBRARY_FOLDERS,
    SOCKET_SUFFIX,
    FunctionFault,
    InvalidFunction,
    LocalFunction,
    receive_message,
    send_message,
)
from collect_node.client.errors import InvalidInput
from collect_node.platform.sockets import PrivateListener, connect_privately, create_socket_folder

Function = Callable[[Any], Any]
_CONSTANT_CLASSES = (str, bytes, int, float, complex, Decimal, type(None), re.Pattern)

_earlier_digests: dict[str, str] = {}
"""The digest of a function after a copy -> that before it. A function may change its own counters and caches."""


@contextlib.contextmanager
def serve_functions(transform: Function | str | Sequence[Function | str]) -> Iterator[list[str]]:
    """Serve the functions, and yield the values of `--transform`. A text names its function. Raises InvalidInput."""
    steps = list(transform) if isinstance(transform, list | tuple) else [transform]
    if all(isinstance(step, str) for step in steps):
        yield list(map(str, steps))
        return
    lock = threading.Lock()
    with create_socket_folder() as folder, contextlib.ExitStack() as stack:
        yield [
            step if isinstance(step, str) else stack.enter_context(_serve_function(step, f"{folder}/{index}", lock))
            for index, step in enumerate(steps)
        ]


@contextlib.contextmanager
def _serve_function(function: Any, prefix: str, lock: threading.Lock) -> Iterator[str]:
    try:
        local = LocalFunction(function)
    except InvalidFunction as error:
        raise InvalidInput(f"transform: {error}") from None
    digest = hash_function(function)
    digest = _earlier_digests.get(digest, digest)
    address = f"{prefix}-{digest}{SOCKET_SUFFIX}"
    stopped = threading.Event()
    listener = PrivateListener(address)
    threading.Thread(target=_answer_requests, args=(listener, local, lock, stopped), daemon=True).start()
    try:
        yield address
    finally:
        stopped.set()
        with contextlib.suppress(OSError):
            connect_privately(address).close()  # wakes the thread
        _earlier_digests[hash_function(function)] = digest


def _answer_requests(
    listener: PrivateListener, function: LocalFunction, lock: threading.Lock, stopped: threading.Event
) -> None:
    with contextlib.closing(listener):
        while not stopped.is_set():
            with contextlib.suppress(OSError, ValueError), listener.accept() as connection, lock:
                _answer_request(connection, function, receive_message(connection))


def _answer_request(connection: socket.socket, function: LocalFunction, argument: Any) -> None:
    try:
        if argument is None:
            send_message(connection, (function.name, function.takes, function.is_generator))
        elif function.takes == "row":
            send_message(connection, function.call_with_rows(argument))
        else:
            send_message(connection, function.call_with_table(argument))
    except BaseException as error:  # noqa: BLE001 -- without an answer, the copy would wait for ever
        fault = FunctionFault(
            summary=f"calling {function.name} raised {type(error).__name__}", detail=str(error), is_fatal=True
        )
        send_message(connection, [fault] if function.takes == "row" else fault)


def hash_function(function: Any) -> str:
    """Digest the code of a function, the user's functions that it calls, and the numbers and texts that they use.

    Other objects count only by their class. If the function has the attribute `version`, only that counts.
    """
    version = inspect.getattr_static(function, "version", None)
    words = _iter_words(function if version is None else str(version))
    return hashlib.blake2b("\0".join(words).encode(errors="replace"), digest_size=8).hexdigest()


def _iter_words(root: Any) -> Iterator[str]:
    seen: dict[int, Any] = {}
    pending = [root]
    while pending:
        value = pending.pop()
        if isinstance(value, _CONSTANT_CLASSES):
            yield repr(value)
        elif id(value) in seen:
            yield type(value).__qualname__
        else:
            seen[id(value)] = value
            parts = _list_parts(value)
            pending += parts
            yield f"{type(value).__qualname__} {len(parts)}"


def _list_parts(value: Any) -> list[Any]:
    """List the objects that determine what this one does. Their order is the same in each process."""
    if isinstance(value, list | tuple):
        return list(value)
    if isinstance(value, dict):
        return [part for item in list(value.items()) for part in item]
    if isinstance(value, set | frozenset):  # the order of a set differs between processes
        return sorted("\0".join(_iter_words(item)) for item in list(value))

    if isinstance(value, CodeType):
        return [value.co_code, value.co_exceptiontable, *value.co_names, *value.co_consts]
    if isinstance(value, functools.partial):
        return [value.func, value.args, value.keywords]
    if inspect.ismethod(value):
        return [value.__func__, value.__self__]
    if isinstance(value, FunctionType):
        return _list_function_parts(value)
    if isinstance(value, ModuleType) or inspect.isbuiltin(value):
        return [value.__name__]
    return _list_object_parts(value)


def _list_function_parts(function: FunctionType) -> list[Any]:
    """List what a function depends on: its code, defaults and closure, and the globals that it uses."""
    code = function.__code__
    if code.co_filename.startswith(LIBRARY_FOLDERS):  # it counts by its name, but may wrap a function of the user
        return [function.__module__, function.__qualname__, vars(function).get("__wrapped__")]

    parts: list[Any] = [code, function.__defaults__, function.__kwdefaults__]
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # a variable without a value yet
            parts.append(cell.cell_contents)

    uses = list(_iter_name_uses(code))
    names = [use.argval for use in uses if use.opname in ("LOAD_GLOBAL", "LOAD_NAME")]
    parts += [function.__globals__[name] for name in names if name in function.__globals__]

    # Of the user's own modules, add the members that the code names, as in `helpers.clean(row)`.
    modules = [vars(part) for part in parts if isinstance(part, ModuleType) and _is_own_module(part)]
    return parts + [members[use.argval] for members in modules for use in uses if use.argval in members]


def _iter_name_uses(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield the instructions that name a global or an attribute, also those of nested functions."""
    yield from (instruction for instruction in dis.get_instructions(code) if instruction.opcode in dis.hasname)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _iter_name_uses(constant)


def _is_own_module(module: ModuleType | None) -> bool:
    members = vars(module) if module else {}
    file = members.get("__file__")
    return members.get("__name__") == "__main__" or bool(file and not file.startswith(LIBRARY_FOLDERS))


def _list_object_parts(value: Any) -> list[Any]:
    """Look into the classes that the user has written, and into their instances."""
    kind = value if isinstance(value, type) else type(value)
    if not _is_own_module(inspect.getmodule(kind)):
        wrapped = value.__func__ if isinstance(value, staticmethod | classmethod) else None
        return [kind.__qualname__, wrapped or inspect.getattr_static(value, "__wrapped__", None)]
    if value is not kind:
        return [kind, vars(value) if kind.__dictoffset__ else None]
    members = vars(kind).items()
    return [*kind.__bases__, *(member for name, member in members if callable(member) or not name.startswith("_"))]
