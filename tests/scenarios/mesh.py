"""Real nodes as processes of their own, for tests that kill, stop and restart them.

A node keeps its data directory and its ports over restarts; its output goes to `<folder>/<name>.log`. Every
node leads a session of its own, so that its workers go with it at the end of the test, and nothing else.
"""

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import IO, NamedTuple, Self, TypeVar

import psutil

from collect_node import AsyncClient, ProblemError, Unreachable
from collect_node.schema.cluster import Cluster
from collect_node.schema.tasks import TERMINAL, Shard, Task
from node.base.address import shift_port
from node.security.join_tokens import JoinToken
from node.security.keys import load_cluster_key
from tests.support.ports import reserve_ports
from tests.support.waiting import HANG_TIMEOUT

T = TypeVar("T")
COMMAND = Path(sys.executable).with_name("collect-node")
BANNER = re.compile(
    r"^collect-node \S+ \S+ \((?P<id>\S+)\) in .*\n"
    r"http +(?P<url>\S+)\nmesh +(?P<mesh>\S+)\n",
    re.MULTILINE,
)
MAX_LOG_CHARS = 6000
"""characters of each log that a failed test shows"""


def make_member_token(data_dir: Path, join_address: str) -> str:
    """A token with the key of the mesh, as a member could make it. It works for any number of nodes, for ever."""
    key = load_cluster_key(data_dir)
    assert key is not None
    return JoinToken((join_address,), key).to_text()


async def wait_until(
    ask: Callable[[], Awaitable[T | None]], what: str, within: float = HANG_TIMEOUT, every: float = 0.05
) -> T:
    """Poll `ask`, and return its first true answer. Retry while a node does not answer."""
    end = time.monotonic() + within
    last_answer: object = None
    while time.monotonic() < end:
        try:
            answer = await ask()
        except (Unreachable, ProblemError) as error:
            last_answer = error
        else:
            if answer:
                return answer
            last_answer = answer
        await asyncio.sleep(every)
    raise AssertionError(f"waited {within} s in vain for: {what}; last answer: {last_answer!r}")


class NodeSetup(NamedTuple):
    """Where a node runs. `wrap`: a command that is to start it, in a namespace of its own, say; `host`: its
    address, loopback with free ports if none; `bearer`: the token of its API; `flags`: more of them.
    """

    wrap: Sequence[str] = ()
    host: str = ""
    bearer: str | None = None
    flags: Sequence[str] = ("--profile", "local")

    def allocate_addresses(self) -> tuple[str, str]:
        """Of the mesh and of HTTP."""
        host, port = (self.host, 8701) if self.host else ("127.0.0.1", reserve_ports(4))
        return f"{host}:{port}", f"{host}:{port + 3}"


LAN_SETUP = NodeSetup(flags=("--profile", "lan"))
"""The profile `local` declares a node dead that stalls for a second, and compacts a slot after three quiet seconds."""


class Node:
    """One `collect-node`."""

    def __init__(self, name: str, folder: Path, config: Path, place: NodeSetup | None = None) -> None:
        self.name = name
        self.data = folder / name
        self.log = folder / f"{name}.log"
        self.id = self.url = self.token = ""
        self.use_setup(place or NodeSetup())
        self.config = config
        self.program = COMMAND
        self.tree: Path | None = None
        """The source tree that the next start runs; None: this one."""
        self._process: subprocess.Popen[bytes] | None = None

    def use_setup(self, place: NodeSetup) -> None:
        """Run there from the next start on."""
        self.place = place
        self._mesh, self._http = place.allocate_addresses()

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def build_command(self, *more: str) -> list[str]:
        where = [
            "--config",
            self.config,
            "--data-dir",
            self.data,
            "--http",
            self._http,
            "--mesh",
            self._mesh,
        ]
        flags = [*self.place.flags, "--no-mdns", "--name", self.name, *more]
        return [*self.place.wrap, str(self.program), *map(str, where), *flags]

    async def start(self, *more: str) -> None:
        """Start it, or start it again, and wait for its first lines. `more`: flags."""
        assert self._process is None or self._process.poll() is not None
        with self.log.open("ab") as out:
            begin = out.tell()
            self._process = self._spawn_process(out, more)
        banner = await wait_until(lambda: self._find_banner(begin), f"the first lines of node {self.name}")
        self.id, self.url, self.token = (
            banner["id"],
            banner["url"],
            make_member_token(self.data, shift_port(banner["mesh"], 2)),
        )

    def _spawn_process(self, out: IO[bytes], more: Sequence[str]) -> "subprocess.Popen[bytes]":
        return subprocess.Popen(
            self.build_command(*more),
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            start_new_session=True,
            env=self._build_environ(),
        )

    def _build_environ(self) -> dict[str, str] | None:
        return {**os.environ, "PYTHONPATH": str(self.tree)} if self.tree else None

    async def _find_banner(self, begin: int) -> re.Match[str] | None:
        assert self._process is not None
        text = self.log.read_bytes()[begin:].decode(errors="replace")
        assert self._process.poll() is None, f"node {self.name} ended with {self._process.poll()}:\n{text}"
        return BANNER.search(text)

    async def start_and_fail(self, *more: str) -> tuple[int, str]:
        """Start a node that is expected to refuse. Return its exit code and its standard error."""
        done = await asyncio.to_thread(
            subprocess.run,
            self.build_command(*more),
            capture_output=True,
            text=True,
            timeout=HANG_TIMEOUT,
            check=False,
            env=self._build_environ(),
        )
        return done.returncode, done.stderr

    def open_client(self) -> AsyncClient:
        """A session with this node alone."""
        return AsyncClient([self.url], self.place.bearer)

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def send_signal(self, number: signal.Signals, *, workers: bool = False) -> None:
        """Signal the node; `workers`: and its worker processes, as when the whole machine stands still."""
        if workers:
            children = psutil.Process(self.pid).children()
            os.killpg(self.pid, number)
            for child in children:  # a worker that runs the code of users has a group of its own
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(child.pid, number)
        else:
            os.kill(self.pid, number)

    async def kill(self) -> None:
        """SIGKILL to the node alone: its workers have to notice."""
        self.send_signal(signal.SIGKILL)
        await self.wait_for_exit()

    async def wait_for_exit(self) -> int:
        assert self._process is not None
        return await asyncio.to_thread(self._process.wait, HANG_TIMEOUT)

    async def have_workers_ended(self) -> bool:
        """Whether the workers of a killed node have ended too."""
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.NoSuchProcess, ProcessLookupError):
                if os.getpgid(process.pid) == self.pid and process.status() != psutil.STATUS_ZOMBIE:
                    return False
        return True

    def destroy(self) -> None:
        """The end of the test: the node and every worker of it."""
        if self._process is None:
            return
        if "COVERAGE_PROCESS_START" in os.environ:  # a process that is killed reports no coverage
            self._process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(HANG_TIMEOUT)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()


class Mesh:
    """Nodes of one mesh; an async context manager. The first of `names` founds it, the others join."""

    def __init__(
        self,
        folder: Path,
        names: Sequence[str] = ("a", "b", "c"),
        *,
        shared: bool = True,
        root: Path | None = None,
        place: Callable[[str], NodeSetup] = lambda _: NodeSetup(),
    ) -> None:
        self.folder = folder
        self.root = root or folder / "root"
        self.root.mkdir(parents=True, exist_ok=True)
        self.config = folder / "node.toml"
        self.config.write_text(f'[roots.default]\npath = "{self.root}"\nshared = {str(shared).lower()}\n')
        self._place = place
        self.nodes: list[Node] = []
        for name in names:
            self.add(name)

    def add(self, name: str) -> Node:
        self.nodes.append(Node(name, self.folder, self.config, self._place(name)))
        return self.nodes[-1]

    def get_node(self, name_or_id: str) -> Node:
        return next(node for node in self.nodes if name_or_id in (node.name, node.id))

    @property
    def token(self) -> str:
        return self.nodes[0].token

    async def __aenter__(self) -> Self:
        try:
            await self.start_nodes()
            await self.wait_until_ready()
        except BaseException:
            self.destroy_nodes(failed=True)
            raise
        return self

    async def start_nodes(self) -> None:
        await self.nodes[0].start()
        await asyncio.gather(*(node.start("--join", self.token) for node in self.nodes[1:]))

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.destroy_nodes(failed=error is not None)

    def destroy_nodes(self, *, failed: bool) -> None:
        for node in self.nodes:
            node.destroy()
        if failed:
            for node in self.nodes:
                text = node.log.read_text(errors="replace") if node.log.exists() else "never started"
                print(f"---- node {node.name} {node.id}\n{text[-MAX_LOG_CHARS:]}")

    async def wait_until_ready(self, nodes: Sequence[Node] | None = None, within: float = HANG_TIMEOUT) -> None:
        """Every one of `nodes` sees all of them alive and ready."""
        wanted = nodes or self.nodes
        ids = {node.id for node in wanted}
        for node in wanted:

            async def sees_all(node: Node = node) -> bool:
                seen = {
                    member.id
                    for member in (await fetch_cluster(node)).nodes
                    if member.state == "alive" and member.ready
                }
                return ids <= seen

            await wait_until(sees_all, f"node {node.name} sees {len(ids)} nodes ready", within)


async def fetch_cluster(node: Node) -> Cluster:
    async with node.open_client() as client:
        return await client.get_cluster()


async def submit_task(node: Node, spec: object, durability: int | None = None) -> Task:
    async with node.open_client() as client:
        return await client.submit_task(spec, durability=durability)


async def fetch_task(node: Node, ref: str) -> Task:
    async with node.open_client() as client:
        return await client.get_task(ref)


async def set_rate(node: Node, ref: str, rate: float) -> None:
    """A run that must outlast a step is slow during that step, and fast afterwards."""
    async with node.open_client() as client:
        await wait_until(lambda: client.update_task(ref, {"limits": {"rate": rate}}), f"task {ref} has the rate {rate}")


async def fetch_shards(node: Node, ref: str) -> list[Shard]:
    async with node.open_client() as client:
        return await client.list_shards(ref)


async def wait_for_end(node: Node, ref: str, within: float = HANG_TIMEOUT) -> Task:
    """Wait until `node` sees that the task has ended, and return the task."""
    return await wait_until(
        lambda: _fetch_if_ended(node, ref), f"node {node.name} sees the end of task {ref}", within, 0.1
    )


async def _fetch_if_ended(node: Node, ref: str) -> Task | None:
    task = await fetch_task(node, ref)
    return task if task.state in TERMINAL else None


async def wait_for_records(node: Node, ref: str, records: int, within: float = HANG_TIMEOUT) -> Task:
    """The task, as soon as so many records are written.

    Records count at the end of their shard, or after ten seconds. So half of a short run is over before the first do.
    """

    async def has_enough() -> Task | None:
        task = await fetch_task(node, ref)
        assert task.state not in TERMINAL, f"over before {records} records were seen: {task}"
        return task if task.run is not None and task.run.records.written >= records else None

    return await wait_until(has_enough, f"{records} records of task {ref}", within)


async def list_executors(node: Node, ref: str) -> list[str]:
    """Ids of the nodes that hold a running shard."""
    node_ids = {shard.node for shard in await fetch_shards(node, ref) if shard.state == "running" and shard.node}
    return sorted(node_ids)
