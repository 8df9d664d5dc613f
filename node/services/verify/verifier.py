"""One verification of the whole mesh: asks every live node, piece by piece, and reports what it finds."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence

import msgspec
from aiohttp import web

from collect_node.plurals import format_count
from collect_node.schema.tasks import Finding, VerifyLine, VerifySummary
from gossip.identity import NodeId
from gossip.member import MemberState
from node.api.response import ENCODER, NDJSON, respond_stream
from node.api.route import post
from node.base.calls import Call, R, VerifyMirror
from node.base.problems import Refused
from node.config.stores import MIRRORS
from node.core.machine import Core
from node.execution.host.roots import FolderRoots
from node.runtime.calls import NoAnswer, SlotRouter
from node.runtime.driver import CoreDriver
from node.service import Service, ServiceHost
from node.services.verify import findings
from node.services.verify.archives import ArchiveCheck, CheckArchive, ListSubmissions, RepairRow
from node.services.verify.findings import DamagedEnvelope, DamagedRange, TaskOutputs, report_unchecked_node
from node.services.verify.logs import CheckEnvelopes, CheckLogFile, ListUnapplied, LogCheck, Mender, RepairLogFile
from node.services.verify.outputs import (
    FILE_SINK,
    CheckFolder,
    FolderCheck,
    HashSlots,
    ListOutputs,
    ReadHeads,
    SlotInspector,
)
from plugins.catalog.registry import Registry
from sharding.slots import make_slot

TIMEOUT = 60.0
"""Seconds for one piece; the largest is a log file of 64 MiB, or one folder's parts with their sha256."""
SLOTS_PER_REQUEST = 256
RECHECK_ROUNDS = 10
RECHECK_DELAY = 0.5
"""A slot that differs is checked `RECHECK_ROUNDS` times, `RECHECK_DELAY` seconds apart, before it is reported."""


Lines = AsyncIterator[Finding | VerifyLine]
"""What a stage yields: findings, and lines of progress."""


class VerifyService(Service):
    tag = "mesh"

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        mirrors = [name for name in MIRRORS if name in host.config.stores]
        self._verifier = Verifier(host.core, host.driver, host.registry, host.roots, mirrors)
        self.parts = self._verifier.parts

    @post(
        "/v1/verify",
        name="verify",
        role="operator",
        answers={200: list[VerifyLine]},
        answer_media=(NDJSON,),
        destroys=False,
    )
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
        return await respond_stream(request, lines, NDJSON)


class Verifier:
    """Starts verifications of the mesh.

    `routes`: the regions, and which node answers for which slots. `mirrors`: the stores to compare.
    """

    def __init__(
        self, core: Core, driver: CoreDriver, registry: Registry, roots: FolderRoots, mirrors: Sequence[str] = ()
    ) -> None:
        self.mirrors = mirrors
        self._core = core
        self._rpc = driver.rpc
        mender = Mender(driver)
        archives = ArchiveCheck(core, driver, self.call_node)
        driver.storage.on_damage.append(mender.schedule_repair)
        driver.storage.submissions.on_damage.append(archives.schedule_repair)
        inspector = SlotInspector(core, driver, registry)
        self.parts = (LogCheck(driver), inspector, FolderCheck(registry, roots), mender, archives)
        self.routes = SlotRouter(core)

    async def call_node(self, node: NodeId, call: Call[R]) -> R:
        """Send a call to a node. Raises NoAnswer, Refused."""
        try:
            return await self._rpc.call_node(node, call, timeout=TIMEOUT)
        except (OSError, ValueError) as error:  # this node itself has a damaged file, for example
            raise NoAnswer(f"node {node} failed: {error}") from None

    def run(self, *, repair: bool, deep: bool) -> AsyncIterator[VerifyLine]:
        """Yield findings as they are made, progress between them, and the summary last."""
        return _Verification(self, self._core, repair=repair, deep=deep).run_stages()


class _Verification:
    """One verification in progress.

    `_skipped`: nodes that did not or could not answer, and are not asked again. `_silent`: for the current stage,
    the slots for which each node gave no answer, and why.
    """

    def __init__(self, verifier: Verifier, core: Core, *, repair: bool, deep: bool) -> None:
        self._verifier = verifier
        self._core = core
        self._repair = repair
        self._deep = deep
        self._summary = VerifySummary()
        self._call_node = verifier.call_node
        self._skipped: set[NodeId] = set()
        self._silent: dict[NodeId, tuple[set[int], Exception]] = {}

    async def run_stages(self) -> AsyncIterator[VerifyLine]:
        stages = {
            "logs": self._check_logs,
            "archives": self._check_archives,
            "replicas": self._check_replicas,
            "batches": self._check_submissions,
            "outputs": self._check_outputs,
            "stores": self._check_mirrors,
        }
        for stage, check in stages.items():
            async for line in check():
                yield self._report_finding(stage, line) if isinstance(line, Finding) else line
            for node, (slots, error) in sorted(self._silent.items()):
                what = f"was not compared in {format_count(len(slots), 'slot')}, because it could not be asked: {error}"
                yield self._report_finding(stage, Finding(kind="unchecked", node=node, what=what))
            self._silent = {}
        yield VerifyLine(stage="end", summary=self._summary)

    def _report_finding(self, stage: str, finding: Finding) -> VerifyLine:
        if finding.kind == "unchecked":
            self._summary.unchecked += 1
        elif finding.repaired:
            self._summary.repaired += 1
        else:
            self._summary.differences += 1
        return VerifyLine(stage=stage, finding=finding)

    def _list_nodes(self) -> list[NodeId]:
        return sorted(self._core.ownership.get_live_nodes() - self._skipped)

    def _list_unreachable_nodes(self) -> list[NodeId]:
        """List the members that are dead, and those that have stopped and still count as voters."""
        ownership = self._core.ownership
        voters = self._core.leases.electorates
        # A node that has just joined holds replicas before it is a voter.
        holders = {
            node for node, member in ownership.members.items() if member.state is MemberState.DEAD or member.meta.weight
        }
        return sorted((holders | voters.members) - voters.removed - ownership.get_live_nodes() - {self._core.me})

    # ---- logs

    async def _check_logs(self) -> Lines:
        nodes = self._list_nodes()
        self._summary.nodes = len(nodes)
        for node in self._list_unreachable_nodes():
            member = self._core.ownership.members.get(node)
            name = member.meta.name if member else node
            yield Finding(
                kind="unchecked",
                node=node,
                what=f"node {name} is down or cannot be reached, so its log, archive and replicas were not checked",
            )
        for done, node in enumerate(nodes):
            try:
                async for line in self._check_node_log(node, done, len(nodes)):
                    yield line
            except (NoAnswer, Refused) as error:
                self._skipped.add(node)
                self._summary.nodes -= 1
                yield report_unchecked_node(node, error)

    async def _check_node_log(self, node: NodeId, done: int, total: int) -> Lines:
        bad_ranges: list[DamagedRange] = []
        damaged: list[DamagedEnvelope] = []
        number: int | None = 0
        while number is not None:
            report = await self._call_node(node, CheckLogFile(number))
            bad_ranges += report["wounds"]
            self._summary.bytes += report["bytes"]
            number = report["next"]
            yield VerifyLine(stage="logs", done=done, total=total)

        position: tuple[int, str, int] | None = (-1, "", 0)
        while position is not None:
            answer = await self._call_node(node, CheckEnvelopes(position))
            damaged += answer["damaged"]
            self._summary.envelopes += answer["envelopes"]
            position = answer["next"]
            yield VerifyLine(stage="logs", done=done, total=total)

        for file in sorted({bad_range[0] for bad_range in bad_ranges} | {entry[3] for entry in damaged}):
            gone = (await self._call_node(node, RepairLogFile(file)))["gone"] if self._repair else None
            for finding in findings.report_log_damage(node, file, bad_ranges, damaged, repair_result=gone):
                yield finding
        for behind in await self._call_node(node, ListUnapplied()):
            yield findings.report_log_gap(node, behind)

    def _split_slots(self) -> list[range]:
        """Split the slots of all regions into one range per request."""
        slots = self._core.config.slots
        return [
            range(make_slot(region, first), make_slot(region, min(first + SLOTS_PER_REQUEST, slots)))
            for region in self._verifier.routes.list_regions()
            for first in range(0, slots, SLOTS_PER_REQUEST)
        ]

    # ---- archives

    async def _check_archives(self) -> Lines:
        nodes = self._list_nodes()
        for done, node in enumerate(nodes):
            try:
                async for line in self._check_node_archive(node, done, len(nodes)):
                    yield line
            except (NoAnswer, Refused) as error:
                yield report_unchecked_node(node, error)

    async def _check_node_archive(self, node: NodeId, done: int, total: int) -> Lines:
        position: tuple[int, str] | None = (-1, "")
        while position is not None:
            answer = await self._call_node(node, CheckArchive(position))
            self._summary.archived += answer["rows"]
            self._summary.bytes += answer["bytes"]
            for slot, submission, why in answer["damaged"]:
                mended = await self._repair_row(node, slot, submission)
                yield findings.report_archive_damage(node, answer["file"], slot, submission, why, repair_result=mended)
            position = answer["next"]
            yield VerifyLine(stage="archives", done=done, total=total)

    async def _repair_row(self, node: NodeId, slot: int, submission: str) -> bool | None:
        """Return whether the row is intact now; None if no repair is wanted."""
        return (await self._call_node(node, RepairRow(slot, submission)))["mended"] if self._repair else None

    # ---- replicas

    async def _check_replicas(self) -> Lines:
        unequal = list[int]()
        slot_ranges = self._split_slots()
        total = len(slot_ranges) * SLOTS_PER_REQUEST
        for done, slot_range in enumerate(slot_ranges):
            views = await self._call_all_nodes(slot_range, HashSlots(slot_range.start, slot_range.stop))
            self._summary.slots += len({slot for slot_views in views.values() for slot in slot_views})
            unequal += findings.find_unequal_slots(views, self._core.ownership.placement.get_replicas)
            yield VerifyLine(stage="replicas", done=done * SLOTS_PER_REQUEST, total=total)
        for done, slot in enumerate(unequal):
            yield VerifyLine(stage="differences", done=done, total=len(unequal))
            for finding in await self._recheck_slot(slot):
                yield finding

    async def _check_submissions(self) -> Lines:
        """Find archived submissions that one replica has and another does not know."""
        slot_ranges = self._split_slots()
        lost = dict[tuple[int, str, str], str]()
        for done, slot_range in enumerate(slot_ranges):
            lost |= await self._find_lost_submissions(slot_range)
            yield VerifyLine(stage="batches", done=done, total=len(slot_ranges))

        for _ in range(RECHECK_ROUNDS):  # allow time for data in transit
            if not lost:
                break
            await asyncio.sleep(RECHECK_DELAY)
            rechecks = [
                await self._find_lost_submissions(range(slot, slot + 1))
                for slot in sorted({slot for slot, _, _ in lost})
            ]
            lost = {key: other for key, other in lost.items() if any(key in recheck for recheck in rechecks)}

        for (slot, node, submission), other in lost.items():
            repair_result = None
            with contextlib.suppress(NoAnswer, Refused):
                repair_result = await self._repair_row(NodeId(node), slot, submission)
            yield findings.report_lost_submission(node, slot, submission, other, repair_result=repair_result)

    async def _find_lost_submissions(self, slots: range) -> dict[tuple[int, str, str], str]:
        submissions = await self._call_all_nodes(slots, ListSubmissions(slots.start, slots.stop))
        return findings.find_lost_submissions(submissions, self._core.ownership.placement.get_replicas)

    async def _call_all_nodes(self, slots: range, call: Call[R]) -> dict[str, R]:
        """Return the responses about these slots from the nodes that answer."""

        async def try_call(node: NodeId) -> R | None:
            try:
                return await self._call_node(node, call)
            except (NoAnswer, Refused) as error:
                self._silent.setdefault(node, (set(), error))[0].update(slots)
                return None

        nodes = self._list_nodes()
        answers = await asyncio.gather(*map(try_call, nodes))
        return {node: answer for node, answer in zip(nodes, answers, strict=True) if answer is not None}

    async def _recheck_slot(self, slot: int) -> list[Finding]:
        """Check whether a difference persists. Writes in transit get time, but all known at the start must arrive."""
        known = findings.merge_heads((await self._fetch_heads(slot)).values())
        views: dict[str, findings.SlotHashes] = {}
        for _ in range(RECHECK_ROUNDS):
            slot_views = await self._call_all_nodes(range(slot, slot + 1), HashSlots(slot, slot + 1))
            owners = self._core.ownership.placement.get_replicas
            if not findings.find_unequal_slots(slot_views, owners):
                return []
            views = {
                node: slot_views[node].get(slot, findings.EMPTY_HASHES) for node in owners(slot) if node in slot_views
            }
            if len({heads for heads, _ in views.values()}) == 1:
                break
            await asyncio.sleep(RECHECK_DELAY)
        lagging = findings.report_lagging_replicas(slot, known, await self._fetch_heads(slot))
        return lagging + findings.report_diverged_replicas(slot, views)

    async def _fetch_heads(self, slot: int) -> dict[str, dict[str, int]]:
        owners = self._core.ownership.placement.get_replicas(slot)
        answers = await self._call_all_nodes(range(slot, slot + 1), ReadHeads([slot]))
        return {node: heads[slot] for node, heads in answers.items() if node in owners}

    # ---- stores

    async def _check_mirrors(self) -> Lines:
        self._summary.stores = list(self._verifier.mirrors)
        pairs = [(store, node) for store in self._summary.stores for node in self._list_nodes()]
        for done, (store, node) in enumerate(pairs):
            after: int | None = -1
            while after is not None:
                try:
                    page = await self._call_node(node, VerifyMirror(store, after, self._repair))
                except (NoAnswer, Refused) as error:
                    yield report_unchecked_node(node, error)
                    break
                after = page.next
                for finding in page.findings:
                    yield finding
                yield VerifyLine(stage="stores", done=done, total=len(pairs))

    # ---- outputs

    async def _check_outputs(self) -> Lines:
        by_node, missing = self._verifier.routes.group_slots_by_node()
        skipped = findings.SkippedSinks()
        for done, (node, slots) in enumerate(sorted(by_node.items())):
            if node in self._skipped:
                missing = [*missing, *slots]
                continue

            after: tuple[int, str, int] | None = (-1, "", -1)
            while after is not None:
                try:
                    page = await self._call_node(node, ListOutputs(slots, after))
                except (NoAnswer, Refused) as error:
                    yield report_unchecked_node(node, error)
                    break
                after = page["next"]
                skipped.add_page(page.get("skipped", {}))
                for task in page["tasks"]:
                    self._summary.tasks += 1
                    for path in task["paths"]:
                        for finding in await self._check_folder(task, path):
                            yield finding
                yield VerifyLine(stage="outputs", done=done, total=len(by_node))

        for finding in skipped.list_findings():
            yield finding
        if missing:
            what = f"the tasks of {format_count(len(missing), 'slot')} were not checked: none of their replicas answers"
            yield Finding(kind="unchecked", what=what)

    async def _check_folder(self, task: TaskOutputs, path: str) -> list[Finding]:
        """Check a folder. If something is wrong, check it again, because a run may be publishing right now."""
        node = next((node for node in task["nodes"] if node not in self._skipped), None)
        if node is None:
            return [
                Finding(
                    kind="unchecked",
                    task=task["id"],
                    file=path,
                    what=f"no live node that answers can reach its folder {path}",
                )
            ]

        task = {**task, "written": task.get("written_by_path", {}).get(path, task["written"])}
        call = CheckFolder(
            path,
            task["id"],
            self._deep,
            repair=False,
            plugin=task.get("plugins", {}).get(path, FILE_SINK),
        )
        try:
            answer = await self._call_node(node, call)
            if findings.report_folder_problems(task, node, answer):
                await asyncio.sleep(RECHECK_DELAY)
                answer = await self._call_node(node, msgspec.structs.replace(call, repair=self._repair))
        except (NoAnswer, Refused) as error:
            return [msgspec.structs.replace(report_unchecked_node(node, error), task=task["id"])]

        self._summary.parts += answer["parts"]
        if self._deep:
            self._summary.bytes += answer["bytes"]
        return findings.report_folder_problems(task, node, answer)
