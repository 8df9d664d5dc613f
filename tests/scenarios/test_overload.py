"""Real meshes that are short of CPU time, or large. `make stress` runs them.

STRESS_TASKS, STRESS_BURNERS: the tasks and the CPU-burning processes of the busy host. STRESS_NODES: the size of the
large mesh, at least 5. STRESS_CLIENTS: the clients that overload one node.
"""

import asyncio
import contextlib
import itertools
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from collect_node import AsyncClient, ProblemError, Unreachable
from node.runtime.calls import run_concurrently
from node.runtime.health import GIVES_UP_SLOTS_MESSAGE
from tests.node.services.tenants.conftest import SMALL_TASK
from tests.plugins.databases import ScratchDatabase, postgres
from tests.scenarios.locks import wait_until_voting
from tests.scenarios.mesh import LAN_SETUP, Mesh, Node, fetch_cluster, wait_until
from tests.scenarios.shop_api import (
    ShopApi,
    check_each_row_is_stored_once,
    make_task,
    open_session,
    open_shop,
    submit_tasks,
    wait_for_ends,
)

__all__ = ["postgres"]

TASKS = int(os.environ.get("STRESS_TASKS", "3000"))
BURNERS = int(os.environ.get("STRESS_BURNERS", "6"))
NODES = int(os.environ.get("STRESS_NODES", "16"))
CLIENTS = int(os.environ.get("STRESS_CLIENTS", "600"))
MAX_PAUSE = 60
"""Seconds without progress from which a mesh has stopped, and is not merely slow."""
BURN_CPU = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): pass"
"""A program that keeps one CPU busy until its parent ends."""
LOCKS = [f"lock-{number}" for number in range(12)]
LOCK_TTL = 10.0

pytestmark = [pytest.mark.processes, pytest.mark.campaign]


@contextlib.contextmanager
def keep_cpus_busy(count: int) -> Iterator[None]:
    """Each process gets a session of its own, as a node does, because Linux shares the CPUs among sessions."""
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            command = [sys.executable, "-c", BURN_CPU, str(os.getpid())]
            stack.callback(stack.enter_context(subprocess.Popen(command, start_new_session=True)).kill)
        yield


def count_log_lines(mesh: Mesh, text: str) -> int:
    return sum(node.log.read_text().count(text) for node in mesh.nodes)


def count_step_backs(mesh: Mesh) -> int:
    return count_log_lines(mesh, GIVES_UP_SLOTS_MESSAGE) + count_log_lines(mesh, "the main loop hangs")


async def test_three_nodes_on_a_busy_host_never_pause(postgres: ScratchDatabase, tmp_path: Path) -> None:
    """Half of the tasks come in bulk. The others come one by one, so that they fill many slots."""
    api = ShopApi()
    mesh = Mesh(tmp_path, place=lambda _: LAN_SETUP)
    singles = iter(range(TASKS // 2, TASKS))

    async def submit_singles() -> None:
        for number in singles:
            await client.submit_task(make_task(number))

    async with open_shop(mesh, api, postgres, "1000/s") as client:
        await wait_until_voting(*mesh.nodes)  # a shared rate needs their votes
        await client.get_cluster()  # the client learns of the other nodes
        with keep_cpus_busy(BURNERS):
            began = time.monotonic()
            await submit_tasks(client, map(make_task, range(TASKS // 2)))
            await asyncio.gather(*(submit_singles() for _ in range(16)))
            assert await wait_for_ends(client, TASKS) == {"succeeded": TASKS}
            ended = time.monotonic()

    pause = max(later - earlier for earlier, later in itertools.pairwise([began, *api.arrivals, ended]))
    print(f"{TASKS} tasks in {ended - began:.0f} s, the first after {api.arrivals[0] - began:.1f} s")
    print(f"longest pause {pause:.1f} s; {count_step_backs(mesh)} step-backs")
    check_each_row_is_stored_once(postgres, TASKS)
    assert pause < MAX_PAUSE


async def starve_node(node: Node, stopped: float, running: float = 0.3) -> None:
    """Let the node run for `running` seconds at a time, as a CPU limit would. `stopped`: the seconds in between."""
    try:
        while True:
            node.send_signal(signal.SIGSTOP)
            await asyncio.sleep(stopped)
            node.send_signal(signal.SIGCONT)
            await asyncio.sleep(running)
    finally:
        node.send_signal(signal.SIGCONT)


async def test_three_starved_nodes_keep_their_slots_and_throttle_submits(tmp_path: Path) -> None:
    refusals: list[ProblemError] = []
    mesh = Mesh(tmp_path, place=lambda _: LAN_SETUP)

    async def is_overloaded() -> bool:
        return all("accepts new tasks only slowly" in node.log.read_text() for node in mesh.nodes)

    async with mesh, mesh.nodes[0].open_client() as client:
        client.on_overload = refusals.append
        async with run_concurrently(*map(starve_node, mesh.nodes, (1.3, 1.4, 1.5))):
            await wait_until(is_overloaded, "all nodes throttle submits")
            for _ in range(3):
                await submit_tasks(client, [SMALL_TASK] * 200)
            assert await wait_for_ends(client, 600) == {"succeeded": 600}
            assert count_step_backs(mesh) == 0
    assert refusals


async def fetch_status(http: aiohttp.ClientSession, method: str, path: str, **options: Any) -> tuple[int | None, int]:
    """Return the status and the seconds of Retry-After. The status is None if there is no answer."""
    try:
        async with http.request(method, path, **options) as answer:
            await answer.read()
    except (aiohttp.ClientError, TimeoutError):
        return None, 0
    return answer.status, int(answer.headers.get("Retry-After", 0))


async def test_a_starved_node_answers_a_crowd_that_retries(postgres: ScratchDatabase, tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, ["a"], place=lambda _: LAN_SETUP)
    numbers = itertools.count()
    submits = Counter[int | None]()
    probes = Counter[int | None]()
    probe_seconds = []

    async def keep_submitting() -> None:
        await asyncio.sleep(random.uniform(0, 5))
        for number in numbers:
            headers = {"Idempotency-Key": f"task-{number}"}
            status = None
            while status not in (200, 201):
                status, pause = await fetch_status(http, "POST", "/v1/tasks", json=make_task(number), headers=headers)
                submits[status] += 1
                await asyncio.sleep(pause)

    async with (
        open_shop(mesh, ShopApi(), postgres, "1000/s") as client,
        open_session(client.url, client, timeout=5) as http,
        run_concurrently(starve_node(mesh.nodes[0], 0.08, 0.02), *(keep_submitting() for _ in range(CLIENTS))),
    ):
        ends_at = time.monotonic() + 40
        while (began := time.monotonic()) < ends_at:
            status, _ = await fetch_status(http, "GET", "/readyz")
            probes[status] += 1
            probe_seconds.append(time.monotonic() - began)
            await asyncio.sleep(0.5)

    print(f"submits by status: {dict(submits)}; /readyz: {dict(probes)}, within {max(probe_seconds):.1f} s")
    assert set(probes) == {200}
    assert submits[None] < submits.total() / 10
    assert submits[429] > 0, "the node has kept up; raise STRESS_CLIENTS"


class Traffic:
    """Submits tasks and takes locks through the nodes in `entries`, and checks each lock that it gets.

    `tasks`: how many were accepted. `grants`: lock -> how often it was granted. `tokens`: lock -> its last token.
    """

    def __init__(self, client: AsyncClient, entries: list[Node]) -> None:
        self.entries = entries
        self.tasks = 0
        self.is_ending = False
        self.grants = Counter[str]()
        self.tokens: dict[str, int] = {}
        self._client = client
        self._held_until: dict[str, float] = {}

    async def submit_tasks(self) -> None:
        while not self.is_ending:
            await wait_until(self._submit_next_task, f"task {self.tasks} is accepted", every=0.5)
            self.tasks += 1
            await asyncio.sleep(0.2)

    async def _submit_next_task(self) -> object:
        return await self._client.submit_task(make_task(self.tasks), key=f"task-{self.tasks}")

    async def take_locks(self, holder: str) -> None:
        while not self.is_ending:
            # Another client may hold the lock, and its voters or the node that is asked may be dead.
            with contextlib.suppress(ProblemError, Unreachable):
                async with random.choice(self.entries).open_client() as client:
                    await self._hold_lock(client, random.choice(LOCKS), holder)
            await asyncio.sleep(0.1)

    async def _hold_lock(self, client: AsyncClient, name: str, holder: str) -> None:
        asked_at = time.monotonic()
        token = (await client.acquire_lock(name, ttl=LOCK_TTL, holder=holder)).token
        assert token is not None
        now = time.monotonic()
        if now > asked_at + LOCK_TTL:  # the answer came so late that another client may have had the lock since
            return

        assert self._held_until.get(name, 0) < now, f"{name} has two holders"
        assert token > self.tokens.get(name, 0), f"the token of {name} has not grown"
        self._held_until[name] = asked_at + LOCK_TTL
        self.tokens[name] = token
        self.grants[name] += 1
        await asyncio.sleep(0.2)

        if self.tokens.get(name, token) == token:
            self._held_until[name] = 0
        await client.release_lock(name, token)


async def test_a_large_mesh_loses_two_nodes_and_gains_two(postgres: ScratchDatabase, tmp_path: Path) -> None:
    api = ShopApi()
    mesh = Mesh(tmp_path, [f"n{number}" for number in range(NODES)], place=lambda _: LAN_SETUP)

    async def wait_for_progress(when: str) -> None:
        """Wait until each lock has been granted again, and further tasks have run."""
        traffic.grants.clear()
        fetched = len(api.requests)

        async def has_progressed() -> bool:
            for worker in filter(asyncio.Task.done, workers):
                worker.result()
            return len(traffic.grants) == len(LOCKS) and len(api.requests) >= fetched + 20

        await wait_until(has_progressed, f"locks are granted and tasks run {when}", every=0.5)
        print(f"{time.monotonic() - began:.0f} s: locks are granted and tasks run {when}")

    async def are_victims_dead() -> bool:
        dead = {member.id for member in (await fetch_cluster(mesh.nodes[0])).nodes if member.state == "dead"}
        return dead >= {victim.id for victim in victims}

    began = time.monotonic()
    async with open_shop(mesh, api, postgres, "1000/s") as client, mesh.nodes[0].open_client() as owner:
        *survivors, first_victim, second_victim = mesh.nodes
        victims = [first_victim, second_victim]
        await wait_until_voting(*mesh.nodes)
        traffic = Traffic(client, list(mesh.nodes))
        async with run_concurrently(traffic.submit_tasks(), *map(traffic.take_locks, "abcd")) as workers:
            await wait_for_progress(f"on {NODES} nodes")

            await asyncio.gather(*(victim.kill() for victim in victims))
            traffic.entries = survivors
            await wait_until(are_victims_dead, "the two nodes are declared dead", every=0.5)
            traffic.tokens.clear()  # a lock that has lost two of its three voters loses its last token with them
            for victim in victims:
                await owner.forget_node(victim.id)
            await wait_for_progress("after two nodes were lost")

            newcomers = [mesh.add("new0"), mesh.add("new1")]
            await asyncio.gather(*(node.start("--join", mesh.token) for node in newcomers))
            await mesh.wait_until_ready([*survivors, *newcomers])
            await wait_until_voting(*survivors, *newcomers)
            traffic.entries = newcomers
            await wait_for_progress("through the two new nodes")

            traffic.is_ending = True
            await asyncio.gather(*workers)
        assert await wait_for_ends(client, traffic.tasks) == {"succeeded": traffic.tasks}

    print(f"{traffic.tasks} tasks; {count_step_backs(mesh)} step-backs")
    check_each_row_is_stored_once(postgres, traffic.tasks)
