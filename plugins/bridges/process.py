"""Runs a program that `[exec]` allows, and ends it with its shard.

The program leads a process group of its own. A guard runs alongside it: a shell that waits for the end of a pipe from
this process, then kills the group and removes its temporary files. So nothing is left, even if this process is killed.
"""

import asyncio
import collections
import contextlib
import os
import re
import subprocess
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Annotated, Any, Self

import msgspec

from collect_node._data.exact_json import to_json
from collect_node._plugin.context import Program
from collect_node._plugin.faults import LOCAL_FAULT
from collect_node._plugin.options import AnySecret, about
from collect_node._plugin.remedies import Phrase
from collect_node.platform import find_unsupported
from collect_node.platform.processes import build_child_options, kill_process_group, unblock_pipe
from collect_node.plugin import CollectError, Permanent, PluginContext, PluginOptions, Retryable
from plugins.bridges.rotation import ConfigWatcher
from plugins.shared.output_lines import MAX_LINE_LENGTH, OutputLines, find_level, remove_colours

CONFIG_FILE = "config.json"
MANIFEST_COMMAND = "source-declarative-manifest"
"""The command of airbyte-cdk that runs manifests."""
READ_BYTES = 1 << 20
"""Bytes per read. The program blocks once twice this amount is unread."""
MAX_LINE_BYTES = 64 << 20
LINGER_SECONDS = 5.0
"""Seconds to wait for more output after a program has ended. A child, such as `tee`, may still pass some on."""
MAX_LOGGED_LINES = 20
"""The most warnings and errors of one process that go to the node's log. All are counted."""
INHERITED_VARIABLES = re.compile(r"HOME|LANG|LC_\w+|TZ|SSL_CERT_\w+|REQUESTS_CA_BUNDLE|(?i:(https?|no)_proxy)")
"""The node's environment variables that a program inherits. Others may hold secrets."""

_GUARD_SCRIPT = 'trap "" INT TERM; read group; read _; [ "$group" ] && kill -s KILL -- "-$group"; rm -rf -- "$0"'
_COUNTER = re.compile(r'METRIC: .*"metric": ?"(record_count|http_request_count)", ?"value": ?(\d{1,12})')
"""Singer's standard counters."""


class ProgramOptions(PluginOptions, kw_only=True):
    """The options of all bridges."""

    program: Annotated[str, about("The name of an installed connector, or a name in `[exec.programs]`.")]
    config: Annotated[
        dict[str, AnySecret],
        about("The settings of the program.", {"user": "reader", "password": {"secret": "SHOP_DB"}}),
    ] = {}
    timeout: Annotated[float, about("End the program if it prints nothing for this many seconds.", 600, gt=0)] = 3600.0


CheckConfig = Annotated[bool, about("Check `config` at submit against the options that the connector has.", False)]


class Invocation(msgspec.Struct, frozen=True):
    """How to start a program. An argument or a variable that is a key of `files` becomes the path of that file.

    A file holds bytes as they are, and other values as JSON. `merges_output`: standard error goes to standard output.
    """

    arguments: Sequence[str] = ()
    files: Mapping[str, Any] = {}
    variables: Mapping[str, str] = {}
    merges_output: bool = False


def build_search_path(program: Program) -> str:
    """Build PATH for this program."""
    return os.pathsep.join(filter(None, (program.folder, os.environ.get("PATH", os.defpath))))


class ProgramProcess:
    """One run of a program: `async with ProgramProcess(...) as process`.

    `failure`: the error that the program has reported in its protocol. It is raised when the program has ended.
    """

    def __init__(self, context: PluginContext, invocation: Invocation, stdin: IO[bytes] | None = None) -> None:
        self._context = context
        self._invocation = invocation
        self._stdin = stdin
        self.name: str = context.options.program
        self.failure: CollectError | None = None
        self._last_lines: collections.deque[str] = collections.deque(maxlen=3)
        self._problems = 0
        self._lines = OutputLines(context.log, "a program prints", self.name)

    async def __aenter__(self) -> Self:
        if problem := find_unsupported("run connectors and other programs"):
            raise Permanent(problem, code="program")
        async with contextlib.AsyncExitStack() as stack:
            folder = Path(tempfile.mkdtemp(prefix="collect-"))
            guard = _spawn_guard(folder)
            started = [guard]
            stack.push_async_callback(_stop_processes, started)
            self._process = self._spawn_program(folder)
            started.append(self._process)
            assert guard.stdin is not None
            guard.stdin.write(b"%d\n" % self._process.pid)
            self._output = self._open_output(folder, stack)
            if self._process.stderr is not None:
                self._errors = asyncio.create_task(self._read_stderr(_open_pipe_reader(self._process.stderr, stack)))
                stack.callback(self._errors.cancel)
            self._stack = stack.pop_all()
        self._count_event("starts")
        return self

    def _open_output(self, folder: Path, stack: contextlib.AsyncExitStack) -> asyncio.StreamReader:
        if self._config is None:
            return _open_pipe_reader(self._process.stdout, stack)
        watcher = ConfigWatcher(self._context, folder / CONFIG_FILE, self._config)
        stack.push_async_callback(watcher.close)
        reader = _open_pipe_reader(self._process.stdout, stack, watcher.scan_output)
        stack.callback(self._read_last_changes, watcher)
        return reader

    def _read_last_changes(self, watcher: ConfigWatcher) -> None:
        """End the program, and look for new credentials in what it has left."""
        assert self._process.stdout is not None
        if self._process.poll() is None:
            kill_process_group(self._process.pid)
        with contextlib.suppress(OSError, ValueError):  # the pipe is empty or closed
            watcher.scan_output(os.read(self._process.stdout.fileno(), READ_BYTES) + b"\n")
        watcher.scan_output(b"\n")
        watcher.scan_file()

    async def __aexit__(self, *_: object) -> None:
        self._lines.flush()
        await self._stack.aclose()

    async def read_lines(self) -> AsyncIterator[list[bytes]]:
        """Yield the program's output, some lines at a time. Raises a CollectError at the end if the program failed."""
        rest = bytearray()
        while chunk := await self._read_output():
            *lines, partial = chunk.split(b"\n")
            if lines:
                lines[0] = b"".join((rest, lines[0]))
                rest.clear()
            rest += partial
            if len(rest) > MAX_LINE_BYTES:
                raise Permanent(f"{self.name} prints a line of more than {MAX_LINE_BYTES >> 20} MiB", code="program")
            yield lines
            if len(chunk) < READ_BYTES // 32:
                await asyncio.sleep(0.02)  # a slow program should not cause a batch for each line
        if self._process.returncode == 0:  # otherwise the last line may be cut off
            yield [bytes(rest)]
        await asyncio.wait([self._errors], timeout=LINGER_SECONDS)
        self._check_exit_status()

    async def wait_for_exit(self, on_output: Callable[[bytes], None]) -> str:
        """Pass the output on until the program has ended. Returns how it has failed, or "" if it has not."""
        rest = b""
        try:
            while chunk := await self._read_output():
                on_output(chunk)
                *lines, rest = (rest[:READ_BYTES] + chunk).split(b"\n")
                for line in lines:
                    self.handle_log_line(line.decode(errors="replace").rstrip())
        finally:  # after a timeout, an unfinished line may say what the program has waited for
            self.handle_log_line(rest.decode(errors="replace").rstrip())
        return self._describe_exit() if self._process.returncode else ""

    def _describe_exit(self) -> str:
        status = self._process.returncode
        return f"was killed by signal {-status}" if status < 0 else f"ended with exit status {status}"

    def handle_log_line(self, line: str) -> None:
        if counter := _COUNTER.search(line[:1000]):
            self._count_event(counter[1], int(counter[2]))
        elif line.strip() and "METRIC: " not in line:
            self._last_lines.append(line.strip())
            self._log_line(line)

    def _log_line(self, line: str) -> None:
        """Pass a line to the task's log. The first warnings and errors also go to the node's log."""
        level = find_level(line)
        if level != "info":
            self._count_event(f"{level}s")
            self._problems += 1
        if level == "info" or self._problems > MAX_LOGGED_LINES:
            self._lines.add_line(line)
            return

        self._lines.flush()
        line = remove_colours(line)[:MAX_LINE_LENGTH]
        self._context.log("a program reports a problem", program=self.name, line=line, level=level, verbose=False)

    def _count_event(self, event: str, amount: int = 1) -> None:
        self._context.metrics.count(f"{self.name}:{event}", amount)

    def _spawn_program(self, folder: Path) -> "subprocess.Popen[bytes]":
        program = _get_allowed_program(self._context)
        invocation = self._invocation
        for name, content in invocation.files.items():
            (folder / name).write_bytes(content if isinstance(content, bytes) else to_json(content))
        self._config = (folder / CONFIG_FILE).read_bytes() if CONFIG_FILE in invocation.files else None

        paths = {name: str(folder / name) for name in invocation.files}
        variables = {name: value for name, value in os.environ.items() if INHERITED_VARIABLES.fullmatch(name)}
        variables |= {name: paths.get(value, value) for name, value in invocation.variables.items()}

        try:
            return subprocess.Popen(  # noqa: S603 -- the command is the operator's, the arguments are ours
                [*program.command, *(paths.get(word, word) for word in invocation.arguments)],
                stdin=self._stdin or subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT if invocation.merges_output else subprocess.PIPE,
                cwd=self._find_working_folder(),
                env={**variables, "PATH": build_search_path(program), "TMPDIR": str(folder), "PYTHONUTF8": "1"},
                **build_child_options(is_detached=True),
            )
        except OSError as error:
            raise Retryable(
                f"{self.name} cannot start ({error.filename}: {error.strerror}); correct its command in "
                f"[exec.programs], or run {Phrase('install', values={'name': self.name})}",
                code="program",
                fault=LOCAL_FAULT,
            ) from None

    def _find_working_folder(self) -> Path | None:
        try:
            return self._context.roots.resolve(".")
        except Permanent:  # this node has no default root
            return None

    async def _read_output(self) -> bytes:
        """Read the next part of the output. Returns no bytes once the program has ended."""
        seconds = self._context.options.timeout
        try:
            async with asyncio.timeout(seconds):
                chunk = await self._read_chunk()
                while not chunk and self._process.poll() is None:
                    await asyncio.sleep(0.005)
        except TimeoutError:
            raise Retryable(
                f"{self.name} has printed nothing for {seconds:g} s; if it needs longer, raise timeout", code="timeout"
            ) from None
        return chunk

    async def _read_chunk(self) -> bytes:
        """Return no bytes if the output is closed, or if the program has ended and a silent child keeps it open.

        The wait has several steps, because one step can expire on a busy event loop although output is available.
        """
        left = steps = 5
        while left:
            if self._process.poll() is not None:
                left -= 1
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LINGER_SECONDS / steps):
                    return await self._output.read(READ_BYTES)
        self._context.log("a program has ended, but its child keeps the output open", program=self.name)
        return b""

    async def _read_stderr(self, errors: asyncio.StreamReader) -> None:
        while not errors.at_eof():
            with contextlib.suppress(ValueError):  # the line is too long, and is dropped
                self.handle_log_line((await errors.readline()).decode(errors="replace").rstrip())

    def _check_exit_status(self) -> None:
        if self._process.returncode or self.failure:
            self._count_event("failures")
            # The last line usually names the cause. It comes first, because long messages are cut off.
            words = "; before that: ".join(reversed(self._last_lines)) or "it gave no reason"
            raise self.failure or Retryable(f"{self.name} {self._describe_exit()}: {words}", code="program")


def _get_allowed_program(context: PluginContext) -> Program:
    name = context.options.program
    if context.isolated:
        raise Permanent("this tenant is isolated, so its tasks cannot run programs", code="program")
    if name not in context.internal.programs:
        raise Permanent(
            f"the program {name!r} is not allowed here; install it with "
            f"{Phrase('install', values={'name': 'NAME'})}, or add it to [exec.programs] in node.toml",
            code="program",
            fault=LOCAL_FAULT,
        )
    return context.internal.programs[name]


def _spawn_guard(folder: Path) -> "subprocess.Popen[bytes]":
    return subprocess.Popen(  # noqa: S603 -- our own script
        ["/bin/sh", "-c", _GUARD_SCRIPT, folder],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env={"PATH": os.defpath},
        bufsize=0,
        **build_child_options(is_detached=True),
    )


async def _stop_processes(started: Sequence["subprocess.Popen[bytes]"]) -> None:
    """Let the guard, the first process in `started`, clean up."""
    assert started[0].stdin is not None
    started[0].stdin.close()
    while any(process.poll() is None for process in started):
        await asyncio.sleep(0.005)


def _open_pipe_reader(
    pipe: IO[bytes] | None, stack: contextlib.AsyncExitStack, on_data: Callable[[bytes], object] = len
) -> asyncio.StreamReader:
    assert pipe is not None
    reader = asyncio.StreamReader(limit=READ_BYTES)
    stack.callback(_Pipe(pipe, reader, on_data).close)
    return reader


class _Pipe(asyncio.ReadTransport):
    """Feeds a reader from a pipe. Both ways that uvloop offers are faulty.

    `asyncio.subprocess` gives a program sockets, so the program cannot open /dev/stdout. `connect_read_pipe` closes
    the descriptor twice, so it may close the file that another thread has just opened.
    """

    def __init__(self, pipe: IO[bytes], reader: asyncio.StreamReader, on_data: Callable[[bytes], object]) -> None:
        super().__init__()
        self._on_data = on_data
        self._pipe = pipe
        self._reader = reader
        self._loop = asyncio.get_running_loop()
        unblock_pipe(pipe.fileno())
        reader.set_transport(self)
        self.resume_reading()

    def resume_reading(self) -> None:
        if not self._pipe.closed:
            self._loop.add_reader(self._pipe.fileno(), self._on_readable)

    def pause_reading(self) -> None:
        if not self._pipe.closed:
            self._loop.remove_reader(self._pipe.fileno())

    def close(self) -> None:
        self.pause_reading()
        self._pipe.close()
        self._reader.feed_eof()

    def _on_readable(self) -> None:
        with contextlib.suppress(BlockingIOError):
            if data := os.read(self._pipe.fileno(), 1 << 16):  # what a pipe holds
                self._on_data(data)
                self._reader.feed_data(data)
            else:
                self.close()
