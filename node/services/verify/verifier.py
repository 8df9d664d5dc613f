"""One verification of the whole mesh: asks every live node, piece by piece, and reports what it finds."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence

import msgspec
from aiohttp import web

from collect_node.schema.tasks import Finding, VerifyLine, VerifySummary
from gossip.identity import NodeId
from gossip.member import State
from node.api.response import ENCODER, NDJSON, stream_answer
from node.api.route import post
from node.calls import Call, R, VerifyMirror, find_handlers
from node.config.stores import MIRRORS
from node.core.machine import Core
from node.execution.roots import FolderRoots
from node.problems import Refused
from node.runtime.calls import NoAnswer, Routes
from node.runtime.driver import CoreDriver
from node.service import Host, Service
from node.services.verify import findings
from node.services.verify.archives import ArchiveCheck, CheckArchive, ListBatches, RepairRow
from node.services.verify.findings import (
    DamagedEnvelope,
    DamagedRange,
    TaskOutputs,
    of_archive,
    of_folder,
    of_gap,
    of_log,
    of_loss,
    unchecked,
    uncompared,
)
from node.services.verify.logs import (
    CheckEnvelopes,
    CheckLogFile,
    DiskCheck,
    ListUnapplied,
    LogFileReport,
    Mender,
    RepairLogFile,
)
from node.services.verify.outputs import (
    FILE_SINK,
    Answers,
    CheckFolder,
    FolderCheck,
    HashSlots,
    ListOutputs,
    ReadHeads,
)
from plugins.registry import Registry
from sharding.slots import slot_in

TIMEOUT = 60.0
"""Seconds for one piece; the largest is a log file of 64 MiB, or one folder's parts with their sha256."""
SLOTS = 256
"""Slots per request."""
ROUNDS = 10
PAUSE = 0.5
"""A slot that differs is checked `ROUNDS` times, `PAUSE` seconds apart, before it is reported."""


class Verify(Service):
    tag = "mesh"

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        mirrors = [name for name in MIRRORS if name in host.config.stores]
        self._verifier = Verifier(host.core, host.driver, host.registry, host.roots, mirrors)
        self.calls = self._verifier.calls

    @post("/v1/verify", name="verify", role="operator", answers={200: list[VerifyLine]}, answer_media=(NDJSON,))
    async def verify_mesh(
        self, request: web.Request, *, repair: bool = False, deep: bool = False
    ) -> web.StreamResponse:
        """Compare logs, replicas and published results of the whole mesh, and repair what it can.

        Streams lines of progress and findings, and finally the summary. A stream without a summary was interrupted.

        Args:
            request: The request that the stream answers.
            repair: Repair logs from memory, archives from other replicas, and manifests from commit records.
            deep: Read every published file and compare its sha256.

        """
        lines = (ENCODER.encode(line) + b"\n" async for line in self._verifier.run(repair=repair, deep=deep))
        return await stream_answer(request, lines, NDJSON)


class Verifier:
    """`routes`: the regions, and which node answers for which slots. `mirrors`: the stores to compare."""

    def __init__(
        self,
        core: Core,
        driver: CoreDriver,
        registry: Registry,
        roots: FolderRoots,
        mirrors: Sequence[str] = (),
    ) -> None:
        self.mirrors = mirrors
        self._core, self._rpc = core, driver.rpc
        mender, archives = Mender(driver), ArchiveCheck(core, driver, self.ask)
        driver.storage.on_damage.append(mender.heal)
        driver.storage.batches.on_damage.append(archives.heal)
        self.calls = find_handlers(
            DiskCheck(driver), Answers(core, driver, registry), FolderCheck(registry, roots), mender, archives
        )
        self.routes = Routes(core)

    async def ask(self, node: NodeId, call: Call[R]) -> R:
        """Send a call to a node. Raises NoAnswer, Refused."""
        try:
            return await self._rpc.call(node, call, timeout=TIMEOUT)
        except (OSError, ValueError) as error:  # this node itself has a damaged file, for example
            raise NoAnswer(f"node {node} failed: {error}") from None

    def run(self, *, repair: bool, deep: bool) -> AsyncIterator[VerifyLine]:
        """Findings as they are made, progress between them, the summary last."""
        return _Verification(self, self._core, repair=repair, deep=deep).lines()


class _Verification:
    """`left`: nodes that did not or could not answer, and are not asked again. `silent`: for the current stage, the
    slots for which each node gave no answer, and why.
    """

    def __init__(self, verifier: Verifier, core: Core, *, repair: bool, deep: bool) -> None:
        self._verifier, self._core, self._repair, self._deep = verifier, core, repair, deep
        self._summary = VerifySummary()
        self._left: set[NodeId] = set()
        self._silent: dict[NodeId, tuple[set[int], Exception]] = {}

    async def lines(self) -> AsyncIterator[VerifyLine]:
        for stage in (self._logs, self._archives, self._replicas, self._batches, self._outputs, self._stores):
            async for line in stage():
                if line.finding is not None:
                    self._count(line.finding)
                yield line
        yield VerifyLine(stage="end", summary=self._summary)

    def _count(self, finding: Finding) -> None:
        if finding.kind == "unchecked":
            self._summary.unchecked += 1
        elif finding.repaired:
            self._summary.repaired += 1
        else:
            self._summary.differences += 1

    def _nodes(self) -> list[NodeId]:
        return sorted(self._core.ownership.live() - self._left)

    def _list_unreachable(self) -> list[NodeId]:
        """List the members that are dead, and those that have stopped without being drained or forgotten."""
        ownership, voters = self._core.ownership, self._core.leases.maps
        dead = {node for node, member in ownership.members.items() if member.state is State.DEAD}
        return sorted((dead | voters.members) - voters.forgotten - ownership.live() - {self._core.me})

    # ---- logs

    async def _logs(self) -> AsyncIterator[VerifyLine]:
        nodes = self._nodes()
        self._summary.nodes = len(nodes)
        for node in self._list_unreachable():
            member = self._core.ownership.members.get(node)
            name = member.meta.name if member else node
            what = f"node {name} is down or cannot be reached, so its log, archive and replicas were not checked"
            yield VerifyLine(stage="logs", finding=Finding(kind="unchecked", node=node, what=what))
        for done, node in enumerate(nodes):
            try:
                async for line in self._log_of(node, done, len(nodes)):
                    yield line
            except (NoAnswer, Refused) as error:
                self._left.add(node)
                self._summary.nodes -= 1
                yield VerifyLine(stage="logs", finding=unchecked(node, error))

    async def _log_of(self, node: NodeId, done: int, total: int) -> AsyncIterator[VerifyLine]:
        wounds: list[DamagedRange] = []
        damaged: list[DamagedEnvelope] = []
        number: int | None = 0
        while number is not None:
            report: LogFileReport = await self._verifier.ask(node, CheckLogFile(number))
            wounds += report["wounds"]
            self._summary.bytes += report["bytes"]
            number = report["next"]
            yield VerifyLine(stage="logs", done=done, total=total)
        at: tuple[int, str, int] | None = (-1, "", 0)
        while at is not None:
            answer = await self._verifier.ask(node, CheckEnvelopes(at))
            damaged += answer["damaged"]
            self._summary.envelopes += answer["envelopes"]
            at = answer["next"]
            yield VerifyLine(stage="logs", done=done, total=total)
        for file in sorted({wound[0] for wound in wounds} | {entry[3] for entry in damaged}):
            mended = (await self._verifier.ask(node, RepairLogFile(file)))["gone"] if self._repair else None
            for finding in of_log(node, file, wounds, damaged, mended=mended):
                yield VerifyLine(stage="logs", finding=finding)
        for behind in await self._verifier.ask(node, ListUnapplied()):
            yield VerifyLine(stage="logs", finding=of_gap(node, behind))

    def _pieces(self) -> list[range]:
        """The slots of all regions, split into one range per request."""
        slots = self._core.config.slots
        return [
            range(slot_in(region, first), slot_in(region, min(first + SLOTS, slots)))
            for region in self._verifier.routes.regions()
            for first in range(0, slots, SLOTS)
        ]

    # ---- archives

    async def _archives(self) -> AsyncIterator[VerifyLine]:
        nodes = self._nodes()
        for done, node in enumerate(nodes):
            try:
                async for line in self._archive_of(node, done, len(nodes)):
                    yield line
            except (NoAnswer, Refused) as error:
                yield VerifyLine(stage="archives", finding=unchecked(node, error))

    async def _archive_of(self, node: NodeId, done: int, total: int) -> AsyncIterator[VerifyLine]:
        at: tuple[int, str] | None = (-1, "")
        while at is not None:
            answer = await self._verifier.ask(node, CheckArchive(at))
            self._summary.archived += answer["rows"]
            self._summary.bytes += answer["bytes"]
            for slot, batch, why in answer["damaged"]:
                mended = await self._repair_row(node, slot, batch)
                finding = of_archive(node, answer["file"], slot, batch, why, mended=mended)
                yield VerifyLine(stage="archives", finding=finding)
            at = answer["next"]
            yield VerifyLine(stage="archives", done=done, total=total)

    async def _repair_row(self, node: NodeId, slot: int, batch: str) -> bool | None:
        """Return whether the row is intact now; None if no repair is wanted."""
        return (await self._verifier.ask(node, RepairRow(slot, batch)))["mended"] if self._repair else None

    # ---- replicas

    async def _replicas(self) -> AsyncIterator[VerifyLine]:
        unequal, pieces = list[int](), self._pieces()
        for done, piece in enumerate(pieces):
            views = await self._views(piece)
            self._summary.slots += len({slot for held in views.values() for slot in held})
            unequal += findings.unequal(views, self._core.ownership.placement.owners)
            yield VerifyLine(stage="replicas", done=done * SLOTS, total=len(pieces) * SLOTS)
        for done, slot in enumerate(unequal):
            yield VerifyLine(stage="differences", done=done, total=len(unequal))
            for finding in await self._look_closer(slot):
                yield VerifyLine(stage="replicas", finding=finding)
        for line in self._uncompared("replicas"):
            yield line

    async def _batches(self) -> AsyncIterator[VerifyLine]:
        """Archived batches that a replica has and another does not know."""
        pieces, gone = self._pieces(), dict[tuple[int, str, str], str]()
        for done, piece in enumerate(pieces):
            gone |= await self._gone(piece)
            yield VerifyLine(stage="batches", done=done, total=len(pieces))
        for _ in range(ROUNDS if gone else 0):  # allow time for data in transit
            await asyncio.sleep(PAUSE)
            again = [await self._gone(range(slot, slot + 1)) for slot in sorted({slot for slot, _, _ in gone})]
            gone = {at: other for at, other in gone.items() if any(at in found for found in again)}
            if not gone:
                break
        for (slot, node, batch), other in gone.items():
            mended = None
            with contextlib.suppress(NoAnswer, Refused):
                mended = await self._repair_row(NodeId(node), slot, batch)
            yield VerifyLine(stage="batches", finding=of_loss(node, slot, batch, other, mended=mended))
        for line in self._uncompared("batches"):
            yield line

    def _uncompared(self, stage: str) -> list[VerifyLine]:
        silent, self._silent = self._silent, {}
        return [
            VerifyLine(stage=stage, finding=uncompared(node, len(slots), error))
            for node, (slots, error) in sorted(silent.items())
        ]

    async def _gone(self, slots: range) -> dict[tuple[int, str, str], str]:
        batches = await self._all(slots, ListBatches(slots.start, slots.stop))
        return findings.gone(batches, self._core.ownership.placement.owners)

    async def _views(self, slots: range) -> dict[str, dict[int, findings.View]]:
        return await self._all(slots, HashSlots(slots.start, slots.stop))

    async def _all(self, slots: range, call: Call[R]) -> dict[str, R]:
        """The answers about these slots, from the nodes that respond."""

        async def ask(node: NodeId) -> R | None:
            try:
                return await self._verifier.ask(node, call)
            except (NoAnswer, Refused) as error:
                self._silent.setdefault(node, (set(), error))[0].update(slots)
                return None

        nodes = self._nodes()
        answers = await asyncio.gather(*map(ask, nodes))
        return {node: answer for node, answer in zip(nodes, answers, strict=True) if answer is not None}

    async def _look_closer(self, slot: int) -> list[Finding]:
        """Check whether a difference persists. Writes in transit get time, but all known at the start must arrive."""
        known = findings.most((await self._heads(slot)).values())
        views: dict[str, findings.View] = {}
        for _ in range(ROUNDS):
            held = await self._views(range(slot, slot + 1))
            owners = self._core.ownership.placement.owners
            if not findings.unequal(held, owners):
                return []
            views = {node: held[node].get(slot, findings.NOTHING) for node in owners(slot) if node in held}
            if len({heads for heads, _ in views.values()}) == 1:
                break
            await asyncio.sleep(PAUSE)
        found = findings.behind(slot, known, await self._heads(slot))
        return found + findings.diverged(slot, views)

    async def _heads(self, slot: int) -> dict[str, dict[str, int]]:
        owners = self._core.ownership.placement.owners(slot)
        answers = await self._all(range(slot, slot + 1), ReadHeads([slot]))
        return {node: heads[slot] for node, heads in answers.items() if node in owners}

    # ---- stores

    async def _stores(self) -> AsyncIterator[VerifyLine]:
        self._summary.stores = list(self._verifier.mirrors)
        asked = [(store, node) for store in self._summary.stores for node in self._nodes()]
        for done, (store, node) in enumerate(asked):
            after: int | None = -1
            while after is not None:
                try:
                    page = await self._verifier.ask(node, VerifyMirror(store, after, self._repair))
                except (NoAnswer, Refused) as error:
                    yield VerifyLine(stage="stores", finding=unchecked(node, error))
                    break
                after = page.next
                for finding in page.findings:
                    yield VerifyLine(stage="stores", finding=finding)
                yield VerifyLine(stage="stores", done=done, total=len(asked))

    # ---- outputs

    async def _outputs(self) -> AsyncIterator[VerifyLine]:
        by_node, missing = self._verifier.routes.by_node()
        skipped = findings.SkippedSinks()
        for done, (node, slots) in enumerate(sorted(by_node.items())):
            if node in self._left:
                missing = [*missing, *slots]
                continue
            after: tuple[int, str, int] | None = (-1, "", -1)
            while after is not None:
                try:
                    page = await self._verifier.ask(node, ListOutputs(slots, after))
                except (NoAnswer, Refused) as error:
                    yield VerifyLine(stage="outputs", finding=unchecked(node, error))
                    break
                after = page["next"]
                skipped.add_page(page.get("skipped", {}))
                for task in page["tasks"]:
                    self._summary.tasks += 1
                    for path in task["paths"]:
                        for finding in await self._folder(task, path):
                            yield VerifyLine(stage="outputs", finding=finding)
                yield VerifyLine(stage="outputs", done=done, total=len(by_node))
        for finding in skipped.list_findings():
            yield VerifyLine(stage="outputs", finding=finding)
        if missing:
            what = f"the tasks of {len(missing)} slots were not checked: none of their replicas answers"
            yield VerifyLine(stage="outputs", finding=Finding(kind="unchecked", what=what))

    async def _folder(self, task: TaskOutputs, path: str) -> list[Finding]:
        """Check a folder. If something is wrong, check it again, because a run may be publishing right now."""
        node = next((node for node in task["nodes"] if node not in self._left), None)
        if node is None:
            what = f"no live node that answers can reach its folder {path}"
            return [Finding(kind="unchecked", task=task["id"], file=path, what=what)]
        plugin = task.get("plugins", {}).get(path, FILE_SINK)
        call = CheckFolder(path, task["id"], self._deep, repair=False, plugin=plugin)
        try:
            answer = await self._verifier.ask(node, call)
            if of_folder(task, node, answer):
                await asyncio.sleep(PAUSE)
                answer = await self._verifier.ask(node, msgspec.structs.replace(call, repair=self._repair))
        except (NoAnswer, Refused) as error:
            return [msgspec.structs.replace(unchecked(node, error), task=task["id"])]
        self._summary.parts += answer["parts"]
        self._summary.bytes += answer["bytes"] if self._deep else 0
        return of_folder(task, node, answer)
