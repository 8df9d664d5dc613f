"""Starts, stops and limits processes. The modules that only some functions need are imported by those."""

import contextlib
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, TypeVar

if TYPE_CHECKING:
    import socket
    import subprocess
    from types import FrameType

if sys.platform == "win32":
    import _winapi
    import msvcrt
else:
    import resource

T = TypeVar("T")

CPU_CHECK_INTERVAL = 0.05
"""CPU seconds between two checks whether a call has exceeded its limit."""
REAP_INTERVAL = 0.001
"""Seconds between two checks whether a forked process has exited."""
WATCH_INTERVAL = 0.05
"""Seconds between two looks at the parent, where the system does not report its end."""
MACOS_OPEN_FILES = 10_240
"""`OPEN_MAX`. macOS reports no hard limit, but may refuse a higher one than this."""
_PR_SET_PDEATHSIG = 1

# ---- children


def build_child_options(
    *, files: Sequence[int] = (), is_detached: bool = False, variables: Mapping[str, str] | None = None
) -> dict[str, Any]:
    """Return options for `subprocess.Popen`.

    `files`: the child keeps these descriptors open. `is_detached`: Ctrl-C does not reach it, and `kill_process_group`
    takes its id. `variables`: added to the environment.
    """
    options: dict[str, Any] = {"env": {**os.environ, **variables}} if variables else {}
    if sys.platform == "win32":
        import subprocess

        handles = list(map(msvcrt.get_osfhandle, files))
        for handle in handles:
            os.set_handle_inheritable(handle, True)
        startup = subprocess.STARTUPINFO(lpAttributeList={"handle_list": handles})
        flags = subprocess.CREATE_NEW_PROCESS_GROUP if is_detached else 0
        return options | {"startupinfo": startup, "creationflags": flags}
    return options | {"pass_fds": files, "start_new_session": is_detached}


def start_child(
    command: Sequence[str], connection: "socket.socket", *, is_detached: bool, **streams: int | None
) -> "subprocess.Popen[bytes]":
    """Start a child, which gets the socket from `inherit_socket(connection.fileno())`. The caller closes its copy.

    On Windows it is always detached. `streams`: `stdin`, `stdout` and `stderr` of `subprocess.Popen`.
    """
    import subprocess

    program, *arguments = command
    options: dict[str, Any] = {**streams}
    if sys.platform == "win32":
        from collect_node.platform.sockets import SocketOffer

        offer = SocketOffer(connection)
        variables = offer.variables
        real = getattr(sys, "_base_executable", program)
        if program == sys.executable and program != real:
            variables |= {"__PYVENV_LAUNCHER__": program}  # a venv's python.exe is only the parent of the real one
            program = real
        try:
            options |= build_child_options(is_detached=True, variables=variables)
            child = subprocess.Popen([program, *arguments], **options)  # noqa: S603 -- the caller's own program
        except BaseException:
            offer.close()
            raise
        offer.serve_in_background(lambda: child.poll() is None)
        return child
    options |= build_child_options(files=[connection.fileno()], is_detached=is_detached)
    return subprocess.Popen([program, *arguments], **options)  # noqa: S603 -- the caller's own program


def spawn_helper(arguments: Sequence[str], connection: "socket.socket") -> "subprocess.Popen[bytes]":
    """Start this Python, which inherits the socket and our stderr. It must call `ignore_stop_signals`."""
    from subprocess import DEVNULL

    with _block_interrupts():
        return start_child([sys.executable, *arguments], connection, is_detached=False, stdin=DEVNULL, stdout=DEVNULL)


@contextlib.contextmanager
def _block_interrupts() -> Iterator[None]:
    """Hold back SIGINT during the block. A new process inherits that, until it has set its handler."""
    if sys.platform == "win32":
        yield
    else:
        import signal

        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def ignore_stop_signals() -> None:
    """Let Ctrl-C and SIGTERM do nothing in this process."""
    import signal

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)  # not SIG_IGN: the programs that it runs would inherit that
        if sys.platform != "win32":
            signal.siginterrupt(number, False)
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])


def ask_to_stop(child: "subprocess.Popen[bytes]", close_input: Callable[[], object]) -> None:
    """Send SIGTERM. On Windows that would kill the child, so close its input, which `stop_with_input` notices."""
    if sys.platform == "win32":
        close_input()
    else:
        child.terminate()


def kill_process_group(pid: int) -> None:
    """Kill a detached child and its children. On Windows, these must use `exit_with_parent`."""
    import signal

    with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS refuses a group that has only zombies
        if sys.platform == "win32":
            with contextlib.suppress(OSError):  # it has ended
                os.kill(pid, signal.SIGTERM)
        else:
            os.killpg(pid, signal.SIGKILL)


def replace_process(command: Sequence[str], variables: Mapping[str, str]) -> NoReturn:
    """Continue as another program. Windows cannot do that, so this process waits for it and passes its exit code on."""
    if sys.platform == "win32":
        import subprocess

        sys.exit(subprocess.call(command, env=variables))  # noqa: S603 -- the caller's own program
    else:
        os.execve(sys.executable, list(command), variables)  # noqa: S606 -- the same


def unblock_pipe(descriptor: int) -> None:
    """Let reads from a child's pipe return at once. A loop on Windows cannot wait for a pipe."""
    if sys.platform == "win32":
        raise NotImplementedError
    os.set_blocking(descriptor, False)


def is_suspended(pid: int) -> bool:
    """Check whether a process was stopped, as by Ctrl-Z. Only Linux tells."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/status", "rb") as file:  # noqa: PTH123 -- slow to import
        return b"(stopped)" in file.read()
    return False


# ---- forks


class ChildProcess(Protocol):
    """The part of `subprocess.Popen` that supervises a child."""

    pid: int

    def kill(self) -> None:
        """End the child at once."""

    def wait(self, timeout: float | None = None) -> int:
        """Return its exit code. Raises `subprocess.TimeoutExpired` after `timeout` seconds."""


def can_fork() -> bool:
    """Check whether `fork_helper` is safe. The libraries of macOS do not survive a fork, and Windows has none.

    The process must have a single thread: a child would wait for ever for a lock that another thread held.
    """
    try:
        return sys.platform == "linux" and len(os.listdir("/proc/self/task")) == 1  # noqa: PTH208 -- slow to import
    except OSError:
        return False


def fork_helper(main: Callable[[], object], connection: "socket.socket") -> ChildProcess:
    """Call `main` in a fork, which keeps only the socket and our stderr. It must call `ignore_stop_signals`."""
    if sys.platform != "win32":
        import ctypes  # noqa: F401 -- the forks share it, for `exit_with_parent`

        with _block_interrupts():
            if not (pid := os.fork()):
                _run_child(main, connection.fileno())
        return _ForkedProcess(pid)
    raise NotImplementedError


if sys.platform != "win32":

    class _ForkedProcess:
        def __init__(self, pid: int) -> None:
            self.pid = pid
            self._status: int | None = None

        def kill(self) -> None:
            import signal

            if self._status is None:
                with contextlib.suppress(ProcessLookupError):  # another thread has just reaped it
                    os.kill(self.pid, signal.SIGKILL)

        def wait(self, timeout: float | None = None) -> int:
            import subprocess

            started = time.monotonic()
            while self._status is None:
                try:
                    pid, status = os.waitpid(self.pid, os.WNOHANG)
                except ChildProcessError:  # SIGCHLD is ignored, so the kernel has reaped it
                    pid = self.pid
                    status = 0
                if pid:
                    self._status = os.waitstatus_to_exitcode(status)
                elif timeout is not None and time.monotonic() - started > timeout:
                    raise subprocess.TimeoutExpired("worker", timeout)
                else:
                    time.sleep(REAP_INTERVAL)
            return self._status


def _run_child(main: Callable[[], object], descriptor: int) -> NoReturn:
    """Run `main` in a fork, and exit.

    Never return or raise: the callers' `finally` blocks would remove the files of the parent.
    """
    try:
        _release_descriptors(keep={2, descriptor})
        main()
    except BaseException:  # noqa: BLE001 -- as the interpreter reports it in a spawned process
        import traceback

        traceback.print_exc()
    finally:
        os._exit(1)


def _release_descriptors(*, keep: set[int]) -> None:
    """Let go of the parent's pipes, locks and sockets.

    Do not close them: the parent's objects still have their numbers, which a file of a job would then get too.
    """
    null = os.open(os.devnull, os.O_RDWR)
    for number in set(map(int, os.listdir("/proc/self/fd"))) - keep - {null}:  # noqa: PTH208 -- slow to import
        try:
            os.dup2(null, number, inheritable=number < 2)
        except OSError:  # it was inherited, and lies above the limit of open files, so no file can get its number
            os.close(number)


# ---- this process


def exit_with_parent(parent: int) -> None:
    """End this process when its parent dies. Exit at once if the parent is already dead.

    On Linux the kernel does it. It watches the thread that started this process, not the whole parent. Elsewhere a
    thread does it, which cannot run while native code holds the interpreter.
    """
    if sys.platform == "linux":
        import ctypes
        import signal

        ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    else:
        import threading

        threading.Thread(target=_exit_after_parent, args=[parent], name="parent", daemon=True).start()
    if sys.platform != "win32" and os.getppid() != parent:
        os._exit(0)


def _exit_after_parent(parent: int) -> None:
    if sys.platform == "win32":
        with contextlib.suppress(OSError):  # it is dead already
            _winapi.WaitForSingleObject(_winapi.OpenProcess(_winapi.SYNCHRONIZE, False, parent), _winapi.INFINITE)
    else:
        while os.getppid() == parent:
            time.sleep(WATCH_INTERVAL)
    os._exit(0)


def stop_with_input(timeout: float) -> None:
    """Wait until standard input closes. Then send this process SIGTERM, and kill it after `timeout` seconds."""
    import signal

    if sys.platform == "win32":
        with contextlib.suppress(OSError):  # a pending read would block every library that looks at the pipe
            while True:
                _winapi.PeekNamedPipe(msvcrt.get_osfhandle(0), 0)
                time.sleep(WATCH_INTERVAL)
    else:
        while os.read(0, 1024):
            pass
    stop_own_process()
    time.sleep(timeout)
    os.kill(os.getpid(), getattr(signal, "SIGKILL", signal.SIGTERM))


def stop_own_process() -> None:
    """Send this process SIGTERM, so that its handler runs."""
    import signal

    if sys.platform == "win32":
        signal.raise_signal(signal.SIGTERM)
    else:
        os.kill(os.getpid(), signal.SIGTERM)


def volunteer_for_memory_kill() -> None:
    """If the host runs out of memory, let Linux kill this process before others."""
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "r+b", buffering=0) as file:  # noqa: PTH123
        file.write(b"500")


def lower_priority(pid: int, steps: int) -> None:
    """Make a new child `steps` nicer than this process. It does nothing on Windows."""
    if sys.platform != "win32":
        with contextlib.suppress(OSError):  # the child has ended, or a sandbox forbids the call
            os.setpriority(os.PRIO_PROCESS, pid, os.getpriority(os.PRIO_PROCESS, 0) + steps)


def limit_memory(size: int) -> None:
    """Limit the address space of this process to `size` bytes, and write no core dump. Only Linux enforces the size."""
    if sys.platform != "win32":
        for limit, value in ((resource.RLIMIT_AS, size), (resource.RLIMIT_CORE, 0)):
            with contextlib.suppress(ValueError, OSError):  # the limit is lower already, or the system has none
                resource.setrlimit(limit, (value, value))


class CpuLimitExceeded(BaseException):
    """A call was interrupted. It is no `Exception`, so that the interrupted code does not handle it."""


class _CpuLimit:
    def __init__(self, seconds: float) -> None:
        self.seconds_left = seconds
        self._checked_at = time.thread_time()

    def call_function(self, function: Callable[[], T]) -> T:
        """Mark the part of the stack that may be interrupted."""
        return function()

    def handle_signal(self, _number: int, frame: "FrameType | None") -> None:
        elapsed = time.thread_time() - self._checked_at
        self._checked_at += elapsed
        while frame is not None and not frame.f_code.co_filename.startswith("<frozen importlib"):
            if frame.f_code is _CpuLimit.call_function.__code__:
                self.seconds_left -= elapsed
                if self.seconds_left < 0:
                    raise CpuLimitExceeded
            frame = frame.f_back


def call_with_cpu_limit(function: Callable[[], T], seconds: float) -> T:
    """Call a function, and raise CpuLimitExceeded if it takes longer. Only in the main thread, and not on Windows.

    Python code and regular expressions are interrupted. Imports are neither interrupted nor counted. Do not nest calls.
    """
    import signal
    import threading

    if sys.platform != "win32" and threading.current_thread() is threading.main_thread():
        limit = _CpuLimit(seconds)
        signal.signal(signal.SIGVTALRM, limit.handle_signal)
        signal.setitimer(signal.ITIMER_VIRTUAL, CPU_CHECK_INTERVAL, CPU_CHECK_INTERVAL)
        try:
            return limit.call_function(function)
        finally:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)
            if limit.seconds_left < 0:  # a native library may have replaced the exception with its own
                raise CpuLimitExceeded
    return function()


def read_open_file_limits() -> tuple[int | None, int | None]:
    """Return how many files this process may open, and how far it may raise that. None: no limit."""
    if sys.platform != "win32":
        soft, hard = (None if n == resource.RLIM_INFINITY else n for n in resource.getrlimit(resource.RLIMIT_NOFILE))
        return soft, hard
    return None, None


def raise_open_file_limit() -> int | None:
    """Raise this process's limit of open files as far as allowed, and return it. None: no limit."""
    if sys.platform != "win32":
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        for wanted in (hard, max(soft, MACOS_OPEN_FILES)):
            with contextlib.suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
                break
    return read_open_file_limits()[0]


def prepare_command() -> None:
    """Give a command what it has on Linux: enough open files, and standard streams in UTF-8."""
    if sys.platform == "darwin":
        raise_open_file_limit()  # a shell starts with 256
    if sys.platform == "win32":
        from collect_node.platform.terminal import prepare_streams

        prepare_streams()
