"""Damaged rows of the archive are fetched from other replicas, and older copies never replace newer facts."""

import asyncio
import contextlib
import sqlite3
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gossip.identity import NodeId
from node.base.calls import find_handlers
from node.core import user_facts
from node.execution.host.roots import FolderRoots
from node.runtime.calls import NoAnswer
from node.runtime.handoff import decode_row, encode_row
from node.services.verify.archives import ArchiveCheck, CheckArchive, ListSubmissions, ReadArchivedRow, RepairRow
from node.services.verify.verifier import Verifier
from plugins.catalog.registry import Registry
from state.commands import Pause
from state.snapshot import StoredFact
from state.storage.archive import ArchiveRow, CorruptData, compress_facts, decompress_facts
from state.storage.archive_index import RowSearch
from tests.node.core.harness import make_member
from tests.node.host import archive_submission
from tests.node.runtime.alone import LoneNode
from tests.support.waiting import HANG_TIMEOUT, wait_until

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")


def make_row(*seqs: int) -> ArchiveRow:
    """A submission with one fact for each of these numbers, each by another writer."""
    facts = [StoredFact(f"r|x|0|1|w{n}.1", b"%d" % seq, n, 1, seq) for n, seq in enumerate(seqs)]
    return ArchiveRow("x", 1000, False, "t", None, {"succeeded": 1}, compress_facts(facts))


def get_sequence_numbers(stored: ArchiveRow | None) -> list[int]:
    assert stored is not None
    return [fact.seq for fact in decompress_facts(stored.data)]


class RepairHarness:
    """Node a with a row in slot 3. `answers`: the rows of the other replicas. `before`: called before each answer."""

    def __init__(self, node: LoneNode) -> None:
        self.node, self.core, self.submissions = node, node.core, node.storage.submissions
        self.core.update_members({node_id: make_member(node_id) for node_id in (A, B, C)}, 1.0, 1)
        assert set(self.core.ownership.placement.get_replicas(3)) == {A, B, C}
        self.answers: dict[NodeId, ArchiveRow] = {}
        self.before: Callable[[], None] = lambda: None
        self.check = ArchiveCheck(node.core, node.driver, self.ask_replica)

    async def ask_replica(self, node: NodeId, _call: ReadArchivedRow) -> Any:
        self.before()
        await asyncio.sleep(0)
        if node not in self.answers:
            raise NoAnswer(node)
        return encode_row(self.answers[node])

    def damage_rows(self, change: str = "data = x'00'") -> None:
        """Change the stored rows behind the archive's back."""
        self.submissions.archive.commit()
        with contextlib.closing(sqlite3.connect(self.submissions.archive.path, timeout=HANG_TIMEOUT)) as db, db:
            db.execute(f"update archived set {change}")
        db.close()

    async def repair_row(self) -> bool:
        answer = await self.check.repair_row(RepairRow(3, "x"))
        return answer["mended"]


@pytest.fixture
async def repair(tmp_path: Path) -> AsyncIterator[RepairHarness]:
    node = LoneNode(tmp_path)
    node.start()
    yield RepairHarness(node)
    await node.driver.close()


async def test_a_repaired_row_is_counted_once_and_durable(repair: RepairHarness) -> None:
    archive = repair.submissions.archive
    repair.submissions.put(3, make_row(1))
    repair.damage_rows()
    repair.answers = {B: make_row(1)}
    assert await repair.repair_row()
    assert not archive.has_staged_writes
    assert archive.get(3, "x") == make_row(1)
    assert archive.counts[3] == {("t", "succeeded"): 1}


async def test_the_newest_facts_of_all_replicas_are_taken(repair: RepairHarness) -> None:
    repair.submissions.put(3, make_row(5, 5))
    repair.damage_rows()
    repair.answers = {B: make_row(5, 3), C: make_row(4, 5)}
    assert await repair.repair_row()
    assert get_sequence_numbers(repair.submissions.get(3, "x")) == [5, 5]


async def test_a_row_that_is_archived_again_meanwhile_stays(repair: RepairHarness) -> None:
    repair.submissions.put(3, make_row(1))
    repair.damage_rows()
    repair.answers = {B: make_row(1)}
    repair.before = lambda: repair.submissions.put(3, make_row(7))
    assert await repair.repair_row()
    assert get_sequence_numbers(repair.submissions.get(3, "x")) == [7]


async def test_a_repair_that_found_no_intact_row_can_be_repeated(repair: RepairHarness) -> None:
    repair.submissions.put(3, make_row(1))
    repair.damage_rows()
    assert not await repair.repair_row()
    repair.answers = {C: make_row(1)}
    assert await repair.repair_row()


async def test_the_row_of_a_live_submission_is_sent_with_its_newest_facts(repair: RepairHarness) -> None:
    """The row itself is older. A replica that lost it may have received the newer facts, and would never get them
    again.
    """
    core, compactor = repair.core, repair.node.driver.compactor
    core.update_members({A: make_member("a")}, 1.0, 1)  # no write waits for the others
    await repair.node.submit("k")
    (slot,) = (slot for slot, ledger in core.replicator.ledgers.items() if ledger.submissions)
    (submission,) = core.replicator.ensure_ledger(slot).submissions
    archive_submission(compactor, slot, submission)
    stored = repair.submissions.get(slot, submission)
    assert stored is not None
    compactor.restore_submission(slot, submission)
    wish = user_facts.build_command_fact(
        core.replicator.ensure_ledger(slot), submission, [0], Pause(), writer=core.writer, key="w", now_ms=2
    )
    assert await repair.node.driver.write_facts(slot, [wish]) == 1
    sent = decode_row(await repair.check.read_row(ReadArchivedRow(slot, submission)) or b"")
    assert {fact.key for fact in decompress_facts(sent.data)} > {fact.key for fact in decompress_facts(stored.data)}


async def test_a_damaged_row_does_not_hide_the_others(repair: RepairHarness) -> None:
    damaged: list[tuple[int, str]] = []
    repair.submissions.on_damage.append(lambda slot, submission: damaged.append((slot, submission)))
    repair.submissions.put(3, make_row(1))
    repair.submissions.put(3, msgspec.structs.replace(make_row(1), submission="y"))
    repair.damage_rows("states = x'ff' where batch = 'x'")
    assert [outline.submission for outline in repair.submissions.list_row_headers(3)] == ["y"]
    assert damaged == [(3, "x")]
    assert [outline.submission for _, outline in repair.submissions.search_rows(RowSearch())] == ["y"]
    repair.core.replicator.ensure_ledger(3)
    (_, rows, known) = (await repair.check.list_submissions(ListSubmissions(3, 4)))[3]
    assert ([name for name, _ in rows], known) == (["y"], ["x"])


@pytest.mark.parametrize("error", [CorruptData("rot"), OSError("disk")])
async def test_compaction_and_handoff_go_on_after_damage(
    repair: RepairHarness, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    driver, calls = repair.node.driver, dict[str, int]()

    def fails(name: str) -> Callable[..., Any]:
        def call(*_: object) -> Any:
            calls[name] = calls.get(name, 0) + 1
            raise error

        return call

    repair.core.replicator.ensure_ledger(3)
    monkeypatch.setattr(repair.submissions.archive, "list_submission_ids", fails("names"))
    monkeypatch.setattr(driver.compactor, "run_round", fails("round"))
    monkeypatch.setattr("node.runtime.compaction.ROUND_INTERVAL", 0.0)
    before = len(driver._tasks)
    compaction = asyncio.create_task(driver.compactor.run())
    driver.slot_sender.queue_slot(B, 3, {})
    await wait_until(lambda: "names" in calls)
    driver.slot_sender.queue_slot(B, 3, {})
    await wait_until(lambda: calls["names"] > 1 and calls.get("round", 0) > 3, "both go on after an error")
    compaction.cancel()
    assert calls["names"] == 2
    assert len(driver._tasks) == before


async def test_a_file_that_this_node_cannot_read_does_not_end_the_verification(
    repair: RepairHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fails(*_: Any) -> Any:
        raise OSError("disk")

    monkeypatch.setattr("node.services.verify.archives.audit_archive", fails)
    verifier = Verifier(repair.core, repair.node.driver, Registry(), FolderRoots({}))
    repair.node.driver.rpc.register_operations(find_handlers(*verifier.parts))
    with pytest.raises(NoAnswer, match="disk"):
        await verifier.call_node(A, CheckArchive((-1, "")))
