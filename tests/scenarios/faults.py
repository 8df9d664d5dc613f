"""Faults for a mesh of real nodes. Each is a script that disturbs the mesh for a while, and then heals it."""

import asyncio
import contextlib
import math
import random
import re
import shutil
import signal
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path

from gossip.config import SwimConfig
from tests.scenarios.mesh import Node
from tests.scenarios.net import DROP, REJECT, NetMesh

DISK_BYTES = 64 << 20
CONFIG = SwimConfig.local()
FLAP = 5.0


@dataclass
class FaultContext:
    """`seconds`: how long the fault lasts."""

    mesh: NetMesh
    rng: random.Random
    seconds: float

    @property
    def death_timeout(self) -> float:
        """Seconds of silence after which a node is dead to the others: found out, suspected, not refuted."""
        return 2 * CONFIG.probe_interval + CONFIG.suspicion_bounds(len(self.mesh.nodes))[0]

    def draw_halves(self) -> tuple[list[str], list[str]]:
        names = self.rng.sample([node.name for node in self.mesh.nodes], len(self.mesh.nodes))
        return names[: len(names) // 2], names[len(names) // 2 :]

    def log_event(self, what: str) -> None:
        print(f"{time.strftime('%X')} {what}", flush=True)

    async def pick_victims(self, least: float) -> AsyncIterator[Node]:
        """Nodes in random order, for as long as a turn of `least` seconds still fits, at least once."""
        end = time.monotonic() + self.seconds
        while True:
            yield self.rng.choice(self.mesh.nodes)
            if time.monotonic() + least > end:
                break


Fault = Callable[[FaultContext], Awaitable[None]]


async def kill_one(harm: FaultContext) -> None:
    """One after another is killed and started again when the others have gone on without it."""
    async for node in harm.pick_victims(10):
        harm.log_event(f"kill {node.name}")
        node.send_signal(signal.SIGKILL, workers=harm.rng.random() < 0.5)
        await node.wait_for_exit()
        await asyncio.sleep(harm.rng.uniform(0, 3 * harm.death_timeout))
        await harm.mesh.start_node(node)
        await asyncio.sleep(harm.rng.uniform(2, 6))


async def kill_all(harm: FaultContext) -> None:
    """All at once; they come back in random order, some later than others."""
    async for _ in harm.pick_victims(20):
        await asyncio.sleep(harm.rng.uniform(2, 5))
        order = harm.rng.sample(harm.mesh.nodes, len(harm.mesh.nodes))
        harm.log_event(f"kill all, start {' '.join(node.name for node in order)}")
        for node in harm.mesh.nodes:
            node.send_signal(signal.SIGKILL, workers=True)
        await asyncio.gather(*(node.wait_for_exit() for node in order))
        for node in order:
            await harm.mesh.start_node(node)
            await asyncio.sleep(harm.rng.uniform(0, 1))
        await asyncio.sleep(5)


async def move_nodes(harm: FaultContext) -> None:
    """One after another, and at last all at once, come back at addresses that they never had."""
    end = time.monotonic() + harm.seconds
    async for node in harm.pick_victims(max(10, harm.seconds / 2)):
        await _take_down(harm, node)
        harm.mesh.move_nodes(node)
        await harm.mesh.start_node(node)
        await asyncio.sleep(harm.rng.uniform(2, 6))
    for node in harm.mesh.nodes:
        node.send_signal(signal.SIGKILL, workers=True)
    await asyncio.gather(*(node.wait_for_exit() for node in harm.mesh.nodes))
    harm.mesh.move_nodes(*harm.mesh.nodes)
    harm.log_event("all are killed and start elsewhere")
    await asyncio.gather(*map(harm.mesh.start_node, harm.mesh.nodes))
    await asyncio.sleep(max(3.0, end - time.monotonic()))


def make_stop_fault(share: float) -> Fault:
    """SIGSTOP one after another, each for this share of the time after which it is declared dead."""

    async def fault(harm: FaultContext) -> None:
        pause = share * harm.death_timeout
        async for node in harm.pick_victims(pause + 4):
            whole = harm.rng.random() < 0.5
            harm.log_event(f"stop {node.name} for {pause:.2f} s, with its workers: {whole}")
            node.send_signal(signal.SIGSTOP, workers=whole)
            await asyncio.sleep(pause)
            node.send_signal(signal.SIGCONT, workers=whole)
            await asyncio.sleep(harm.rng.uniform(1, 4))

    return fault


def make_split_fault(how: Sequence[str]) -> Fault:
    async def fault(harm: FaultContext) -> None:
        side, other = harm.draw_halves()
        async with _hold_cut(harm, side, other):
            harm.mesh.net.cut(side, other, how)

    return fault


async def isolate_node(harm: FaultContext) -> None:
    """One node alone."""
    victim, *rest = (node.name for node in harm.rng.sample(harm.mesh.nodes, len(harm.mesh.nodes)))
    async with _hold_cut(harm, [victim], rest):
        harm.mesh.net.cut([victim], rest)


async def cut_one_way(harm: FaultContext) -> None:
    """One node hears none of the others, which hear it."""
    victim, *rest = (node.name for node in harm.rng.sample(harm.mesh.nodes, len(harm.mesh.nodes)))
    async with _hold_cut(harm, [victim], rest, "is deaf to"):
        harm.mesh.net.block_incoming(victim, rest)


async def split_with_bridge(harm: FaultContext) -> None:
    """Two sides that do not hear each other, and one node that both hear."""
    middle, *rest = (node.name for node in harm.rng.sample(harm.mesh.nodes, len(harm.mesh.nodes)))
    half = math.ceil(len(rest) / 2)
    async with _hold_cut(harm, rest[:half], rest[half:], f"is cut by {middle} from"):
        harm.mesh.net.cut(rest[:half], rest[half:])


async def flap_partition(harm: FaultContext) -> None:
    """Halves, cut and joined every five seconds."""
    side, other = harm.draw_halves()
    for _ in range(max(1, round(harm.seconds / (2 * FLAP)))):
        harm.log_event(f"{side} | {other} for {FLAP:g} s")
        harm.mesh.net.cut(side, other)
        await asyncio.sleep(FLAP)
        harm.mesh.net.heal()
        await asyncio.sleep(FLAP)


async def fill_disk(harm: FaultContext) -> None:
    """The disk of the first node, a small one (`mount_small_disk`), is full for a third of the time."""
    node = harm.mesh.nodes[0]
    ballast = node.data / "ballast"
    await asyncio.sleep(harm.seconds / 3)
    left = harm.rng.choice([0, 256 << 10])
    harm.log_event(f"all but {left} bytes of the disk of {node.name} are taken")
    with contextlib.suppress(OSError), ballast.open("wb") as out:
        out.write(bytes(max(0, shutil.disk_usage(node.data).free - left)))
    await asyncio.sleep(harm.seconds / 3)
    ballast.unlink()
    harm.log_event("freed")
    await asyncio.sleep(harm.seconds / 3)


async def restore_old_backup(harm: FaultContext) -> None:
    """A copy is made of a stopped node's data; later it is put in the place of what the node has by then."""
    node = harm.rng.choice(harm.mesh.nodes)
    copy = node.data.with_name(f"{node.name}.backup")
    await _take_down(harm, node)
    shutil.copytree(node.data, copy)
    await harm.mesh.start_node(node)
    harm.log_event(f"{node.name} is copied and goes on")
    await asyncio.sleep(harm.seconds / 2)
    await _take_down(harm, node)
    await asyncio.sleep(harm.rng.uniform(0, 2 * harm.death_timeout))
    shutil.rmtree(node.data)
    copy.rename(node.data)
    harm.log_event(f"{node.name} comes back with its old data")
    await harm.mesh.start_node(node)
    await asyncio.sleep(harm.seconds / 2)


async def _take_down(harm: FaultContext, node: Node) -> None:
    """Stop the node gracefully or kill it, at random."""
    orderly = harm.rng.random() < 0.5
    harm.log_event(f"{node.name} goes down, in order: {orderly}")
    node.send_signal(signal.SIGTERM if orderly else signal.SIGKILL, workers=not orderly)
    await node.wait_for_exit()


@asynccontextmanager
async def _hold_cut(
    harm: FaultContext, side: Sequence[str], other: Sequence[str], how: str = "is cut off from"
) -> AsyncIterator[None]:
    """Cut for two thirds of the time, in the middle of it."""
    await asyncio.sleep(harm.seconds / 6)
    harm.log_event(f"{' '.join(side)} {how} {' '.join(other)}")
    yield
    await asyncio.sleep(harm.seconds * 2 / 3)
    harm.mesh.net.heal()
    harm.log_event("healed")
    await asyncio.sleep(max(harm.seconds / 6, 5.0))
    harm.log_event(
        "nodes declared dead by one on their own side: "
        f"{_count_false_deaths(harm, side) + _count_false_deaths(harm, other)}"
    )


def _count_false_deaths(harm: FaultContext, side: Sequence[str]) -> int:
    """How often those who could hear each other all the time have held one another for dead."""
    count = 0
    for node in map(harm.mesh.get_node, side):
        text = node.log.read_text(errors="replace")
        count += sum(len(re.findall(f"node={name} state=dead", text)) for name in side)
    return count


@contextmanager
def mount_small_disk(folder: Path) -> Iterator[None]:
    """A disk of its own for this folder."""
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "none", folder], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", folder], check=True)


FAULTS: dict[str, Fault] = {
    "kill-one": kill_one,
    "kill-all": kill_all,
    "move": move_nodes,
    "stop-0.5": make_stop_fault(0.5),
    "stop-1": make_stop_fault(1),
    "stop-1.5": make_stop_fault(1.5),
    "stop-3": make_stop_fault(3),
    "drop-halves": make_split_fault(DROP),
    "reject-halves": make_split_fault(REJECT),
    "isolate": isolate_node,
    "one-way": cut_one_way,
    "bridge": split_with_bridge,
    "flap": flap_partition,
    "full-disk": fill_disk,
    "old-backup": restore_old_backup,
}
SMALL_DISK = frozenset({"full-disk"})
