"""Runs the function of a source: a plain one in a thread of its own, and an `async def` on the event loop."""

import asyncio
import contextlib
import functools
import inspect
import time
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Generator, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from collect_node.plugin import Permanent
from plugins.python.segments import RowSegments
from plugins.transforms.function_output import Capture, FunctionOutput, enter_capture
from plugins.transforms.function_threads import CLOSE_SECONDS, abandon_call, has_cut_call

MAX_IDLE_THREADS = 64
"""The idle threads that a process keeps. Starting one can cost a small task more than its function does."""
_idle_threads: list[tuple[Any, ThreadPoolExecutor]] = []
"""Each with the function that it has run. It serves no other, which would see what this one has left in the thread."""


def select_arguments(function: Any, offered: Mapping[str, Any]) -> dict[str, Any]:
    """Return the offered arguments that the function takes. Raises Permanent if it needs others."""
    try:
        signature = inspect.signature(function)
        takes_all = any(parameter.kind is parameter.VAR_KEYWORD for parameter in signature.parameters.values())
        arguments = {name: value for name, value in offered.items() if takes_all or name in signature.parameters}
        signature.bind(**arguments)
    except (TypeError, ValueError) as error:
        raise Permanent(
            f"the function cannot be called ({error})",
            remedy="write it as `def read(config, state)`; both parameters are optional, and must have these names",
            code="function",
        ) from None
    return arguments


def _take_thread(function: Any) -> ThreadPoolExecutor:
    for index, (owner, _) in enumerate(_idle_threads):
        if owner is function:
            return _idle_threads.pop(index)[1]
    return ThreadPoolExecutor(1, "source")


def _keep_thread(function: Any, thread: ThreadPoolExecutor) -> None:
    _idle_threads.insert(0, (function, thread))
    if len(_idle_threads) > MAX_IDLE_THREADS:
        _idle_threads.pop()[1].shutdown(wait=False)


class FunctionCall:
    """One call, which adds its items to `segments`. It pauses at each full batch.

    `error`: what has ended it. `active_at`: the monotonic time at which it has last yielded, or was continued.
    """

    def __init__(self, function: "functools.partial[Any]", segments: RowSegments, output: FunctionOutput) -> None:
        self._output = output
        self._capture = Capture(output)
        self._function = function
        self._segments = segments
        self._thread = _take_thread(function.func)
        self._steps = self._run_function()
        self._step: asyncio.Task[None] | None = None
        self._thread_calls: set[Future[Any]] = set()
        self._is_stopped = False
        self.has_ended = False
        self.error: BaseException | None = None
        self.active_at = time.monotonic()

    async def advance(self, seconds: float) -> None:
        """Let the function run until a batch is full or it ends, but wait no longer than this."""
        if self._step is None or self._step.done():
            self.active_at = time.monotonic()
            self._step = asyncio.create_task(self._take_step())
        await asyncio.wait([self._step], timeout=seconds)

    async def _take_step(self) -> None:
        try:
            with enter_capture(self._capture):
                await anext(self._steps, None)
        except BaseException as error:  # noqa: BLE001 -- the user's code may raise anything, also SystemExit
            self.error = error
            self.has_ended = True

    async def _run_function(self) -> AsyncGenerator[None, None]:
        is_async = inspect.isasyncgenfunction(self._function) or inspect.iscoroutinefunction(self._function)
        returns_at_once = is_async or inspect.isgeneratorfunction(self._function)
        result = self._function() if returns_at_once else await self._call_in_thread(self._function)
        if inspect.isawaitable(result):
            result = await result
        if result is None:
            raise Permanent("the function returns nothing; give its rows with `yield`", code="function")
        steps = self._read_on_loop(result) if isinstance(result, AsyncIterable) else self._read_in_thread(result)
        async with contextlib.aclosing(steps):
            async for _ in steps:
                yield
        self._segments.save_state(done=True)
        self.has_ended = True

    async def _read_on_loop(self, items: AsyncIterable[Any]) -> AsyncGenerator[None, None]:
        async with contextlib.aclosing(items) if isinstance(items, AsyncGenerator) else contextlib.nullcontext():
            async for item in items:
                for _ in self._add_item(item):
                    yield
                await asyncio.sleep(0)  # the function may never wait

    async def _read_in_thread(self, result: Any) -> AsyncGenerator[None, None]:
        pauses = self._iter_pauses(result)
        try:
            while await self._call_in_thread(lambda: next(pauses, False)):
                yield
        except (GeneratorExit, asyncio.CancelledError):
            await self._call_in_thread(pauses.close)
            raise

    def _iter_pauses(self, result: Any) -> Generator[bool, None, None]:
        with contextlib.closing(result) if isinstance(result, Generator) else contextlib.nullcontext([result]) as items:
            for item in items:
                yield from (True for _ in self._add_item(item))

    def _add_item(self, item: Any) -> Iterator[None]:
        self.active_at = time.monotonic()
        return iter([None]) if self._is_stopped else self._segments.add_item(item)

    async def _call_in_thread(self, call: Callable[[], Any]) -> Any:
        future = self._thread.submit(call)
        self._thread_calls.add(future)
        future.add_done_callback(self._thread_calls.discard)
        return await asyncio.wrap_future(future)

    async def close(self) -> None:
        """Stop the function, or else abandon its thread."""
        self._is_stopped = True
        try:
            if not self.has_ended:
                await asyncio.wait([asyncio.create_task(self._stop_steps())], timeout=CLOSE_SECONDS)
        finally:
            if self.has_ended and not self.error:
                _keep_thread(self._function.func, self._thread)
            else:
                self._abandon_thread()
            self._capture.close()
            self._output.flush()

    def _abandon_thread(self) -> None:
        has_cut_call.set()
        for call in list(self._thread_calls):
            abandon_call(call)
        self._thread.shutdown(wait=False)

    async def _stop_steps(self) -> None:
        if self._step is not None:
            self._step.cancel()
            await asyncio.wait([self._step])
        with contextlib.suppress(Exception, SystemExit), enter_capture(self._capture):
            await self._steps.aclose()
