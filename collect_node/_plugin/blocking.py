"""Lets a source or a sink use a blocking library, by running its plain methods in a thread.

The node awaits the methods of a plugin in an event loop that other jobs share. If a plugin defines one of them with a
plain `def`, its class gets a wrapper that makes the call in a thread. Each instance has one thread for all these
methods, because many drivers tie a connection to the thread that has opened it.

A thread cannot be interrupted. So if a job is stopped during a call, the wrapper keeps waiting until the call has
returned: otherwise the call could still write while the shard is being retried. `cancelled_calls` lists such calls, and
the node ends a worker process in which one of them lasts too long.
"""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import functools
import inspect
import itertools
import queue
import threading
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Generator, Iterable
from types import FrameType
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

_DECLARATION = "_may_block"
"""The attribute that marks a method which a subclass may define with a plain `def`."""
_WRAPPER = "_runs_in_thread"
"""The attribute that marks the wrapper of such a plain method."""
_THREAD = "_blocking_thread"
"""The attribute in which an instance of a plugin keeps its thread."""
_END: Any = object()
_declared_names: set[str] = set()
_call_numbers = itertools.count()


class BlockingCall:
    """One call of a plain method, which the event loop has handed to the thread of a plugin.

    Attributes:
        number: A serial number, which no other call in this process has.
        plugin_class: The class of the plugin.
        method: The name of the method.
        variables: The context variables of the caller, which the call sees too.
        is_cancelled: Whether the caller was cancelled, and only waits for the call to return.

    """

    def __init__(self, plugin_class: type, method: str, function: Callable[[], Any], thread: "_PluginThread") -> None:
        self.number = next(_call_numbers)
        self.plugin_class = plugin_class
        self.method = method
        self.variables = contextvars.copy_context()
        self.is_cancelled = False
        self._function = function
        self._thread = thread
        self._loop = asyncio.get_running_loop()
        self._has_returned = asyncio.Event()
        self._outcome = concurrent.futures.Future[Any]()
        self._awaited: concurrent.futures.Future[Any] | None = None

    @property
    def thread_id(self) -> int | None:
        """The identifier of the thread that makes the call."""
        return self._thread.ident

    async def run(self) -> Any:
        """Make the call in the thread, and return its result. A cancellation is delayed until the call has returned."""
        self._thread.steps.put(self._execute)
        try:
            await self._has_returned.wait()
        except asyncio.CancelledError:
            await self._wait_after_cancellation()
            raise
        return self._outcome.result()

    async def _wait_after_cancellation(self) -> None:
        self.is_cancelled = True
        if self._awaited is not None:
            self._awaited.cancel()

        cancelled_calls.add(self)
        try:
            while not self._has_returned.is_set():
                with contextlib.suppress(asyncio.CancelledError):
                    await self._has_returned.wait()
        finally:
            cancelled_calls.remove(self)

    def _execute(self) -> None:
        outer = _current.call
        _current.call = self
        try:
            raise_if_cancelled()
            self._outcome.set_result(self.variables.run(self._function))
        except BaseException as error:  # noqa: BLE001 -- the caller raises it
            self._outcome.set_exception(error)
        finally:
            _current.call = outer
            with contextlib.suppress(RuntimeError):  # the loop is closed, so nobody waits
                self._loop.call_soon_threadsafe(self._has_returned.set)

    def wait_for(self, awaitable: Awaitable[T]) -> T:
        """From within the call, await something in the event loop, and return its result."""
        self._awaited = awaited = asyncio.run_coroutine_threadsafe(_await_result(awaitable), self._loop)
        if self.is_cancelled:
            awaited.cancel()

        # The awaited code may call another plain method of the plugin, as `Source.plan` does. So the thread keeps
        # serving its queue, and an empty step wakes it at the end.
        steps = self._thread.steps
        awaited.add_done_callback(lambda _: steps.put(lambda: None))
        while not awaited.done():
            steps.get()()

        raise_if_cancelled()
        return awaited.result()


class _PluginThread(threading.Thread):
    """The thread of one instance of a plugin. It ends when that instance is garbage collected."""

    def __init__(self, plugin: object) -> None:
        super().__init__(name=type(plugin).__name__, daemon=True)
        self.steps = queue.SimpleQueue[Callable[[], None]]()
        self._is_needed = True
        weakref.finalize(plugin, self.steps.put, self._finish)

    def run(self) -> None:
        while self._is_needed:
            self.steps.get()()

    def _finish(self) -> None:
        self._is_needed = False


class _CurrentCall(threading.local):
    call: BlockingCall | None = None
    is_direct = False
    """Whether a plain method is running that was called without an event loop, as by its author's own test."""

    @property
    def is_plain(self) -> bool:
        """Whether the running code belongs to a plain method, and so cannot await."""
        return self.call is not None or (self.is_direct and not _is_in_event_loop())


_current = _CurrentCall()
cancelled_calls: set[BlockingCall] = set()
"""The calls in this process that are still running although their caller was cancelled."""


def run_async(awaitable: Awaitable[T]) -> T:
    """Wait for an asynchronous service of the node, from a plain method of a source or a sink.

    It takes the place of `await`, which a plain `def` cannot use. The wait ends early if the job is stopped.

    Args:
        awaitable: What an `async def` would await, such as `self.context.budget.take()`.

    Returns:
        The result of the awaitable.

    Raises:
        RuntimeError: The caller is not a plain method that the node has called, or runs in a thread that the plugin
            has started itself.

    """
    if not _current.is_plain:
        if inspect.iscoroutine(awaitable):
            awaitable.close()
        raise RuntimeError("run_async works only in a plain method that the node calls; in an `async def`, use await")
    if _current.call is None:
        return asyncio.run(_await_result(awaitable))
    return _current.call.wait_for(awaitable)


async def _await_result(awaitable: Awaitable[T]) -> T:
    return await awaitable


def raise_if_cancelled() -> None:
    """In the thread of a plugin, raise CancelledError if the caller of the current call was cancelled."""
    if _current.call is not None and _current.call.is_cancelled:
        raise asyncio.CancelledError


async def call_in_thread(plugin: object, method: str, function: Callable[[], T]) -> T:
    """Call a function in the thread of a plugin, and return its result. `method`: what messages call the function."""
    thread = vars(plugin).get(_THREAD)
    if thread is None:
        thread = _PluginThread(plugin)
        thread.start()
        vars(plugin)[_THREAD] = thread
    result: T = await BlockingCall(type(plugin), method, function, thread).run()
    return result


def may_block(method: Callable[P, T]) -> Callable[P, T | Any]:
    """Mark an asynchronous method of a base class as one that a subclass may define with a plain `def`.

    The `Any` in the result makes type checkers accept both forms. A plain method can call the marked one through
    `super()`, and then gets its result instead of a coroutine.
    """
    _declared_names.add(method.__name__)
    setattr(method, _DECLARATION, True)
    if not inspect.iscoroutinefunction(method):  # it returns an asynchronous iterator
        return method

    @functools.wraps(method)
    def call(*arguments: P.args, **keywords: P.kwargs) -> Any:
        coroutine = method(*arguments, **keywords)
        return run_async(coroutine) if _current.is_plain else coroutine

    return call


def wrap_plain_methods(plugin_class: type) -> None:
    """Give a new class a wrapper for each plain method that the node would await, or iterate over asynchronously."""
    for name in _declared_names:
        method = getattr(plugin_class, name, None)
        if not inspect.isfunction(method) or runs_in_thread(method) or is_asynchronous(method):
            continue

        members = (vars(base).get(name) for base in plugin_class.__mro__)
        declaration = next((member for member in members if hasattr(member, _DECLARATION)), None)
        if declaration is None:  # the name belongs to another kind of plugin, or to a capability that this one lacks
            continue

        # A plain method that returns an asynchronous iterator, instead of yielding, does not block.
        is_generator = inspect.isgeneratorfunction(inspect.unwrap(method))
        if is_generator and not is_asynchronous(declaration):
            setattr(plugin_class, name, _wrap_method(method, functools.partial(_iterate_in_thread, method=name)))
        elif is_asynchronous(declaration) and not is_generator:
            setattr(plugin_class, name, _wrap_method(method, functools.partial(_call_method, method=name)))


def is_asynchronous(method: Callable[..., Any]) -> bool:
    """Check whether a method is an `async def` without `yield`, even behind decorators."""
    return inspect.iscoroutinefunction(method) or inspect.iscoroutinefunction(inspect.unwrap(method))


def runs_in_thread(method: object) -> bool:
    """Check whether a method of a plugin class is the wrapper of a plain method."""
    return hasattr(method, _WRAPPER)


def _wrap_method(method: Callable[..., Any], run_in_thread: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(plugin: object, /, *arguments: Any, **keywords: Any) -> Any:
        function = functools.partial(method, plugin, *arguments, **keywords)
        if _is_in_event_loop():
            return run_in_thread(plugin, function=function)

        # The caller is another plain method or a test, and expects the result itself.
        was_direct = _current.is_direct
        _current.is_direct = True
        try:
            return function()
        finally:
            _current.is_direct = was_direct

    setattr(call, _WRAPPER, True)
    return call


def _is_in_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


async def _call_method(plugin: object, method: str, function: Callable[[], Any]) -> Any:
    result = await call_in_thread(plugin, method, function)
    # A decorator can make an `async def` look plain. Its coroutine must still run, or a sink would drop its rows.
    return await result if inspect.isawaitable(result) else result


async def _iterate_in_thread(
    plugin: object, method: str, function: Callable[[], Generator[T, None, None]]
) -> AsyncGenerator[T, None]:
    """Yield the items of a plain generator. It advances only when the next item is asked for."""
    items = await call_in_thread(plugin, method, function)
    try:
        while (item := await call_in_thread(plugin, method, functools.partial(next, items, _END))) is not _END:
            yield item
    finally:
        await call_in_thread(plugin, method, items.close)


def locate_plugin_line(frames: Iterable[tuple[FrameType, int]], packages: Collection[str]) -> str:
    """Return the innermost line of a stack that belongs to a plugin, as `file:line in function`; "" if none does.

    The code itself is left out, because it may hold a secret.

    Args:
        frames: Each frame with its line number, the outermost first, as `traceback.walk_tb` yields them.
        packages: The top-level packages of the plugin.

    """
    location = ""
    for frame, line in frames:
        if str(frame.f_globals.get("__name__")).partition(".")[0] in packages:
            location = f"{frame.f_code.co_filename}:{line} in {frame.f_code.co_name}"
    return location
