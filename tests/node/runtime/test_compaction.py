"""When slots are compacted, and what happens if the disk is damaged or cannot be read."""

from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from gossip.member import MemberState
from node.base.problems import Refused
from node.runtime.compaction import PARTITION_RETENTION, CompactionPolicy, Compactor
from tests.node.core.harness import CoreHarness, make_member, make_spec
from tests.node.runtime.alone import LoneNode
from tests.support.archive_rows import make_row


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[LoneNode]:
    new_node = LoneNode(tmp_path)
    new_node.start()
    yield new_node
    await new_node.driver.close()


async def test_a_damaged_row_is_refused_with_the_file_and_the_remedy(node: LoneNode) -> None:
    node.storage.submissions.put(3, msgspec.structs.replace(make_row("one"), data=b"rot"))
    assert node.driver.compactor.read_archived(3, "two") is None
    with pytest.raises(Refused, match=r"archive\.sqlite is damaged at one; .*--salvage") as caught:
        node.driver.compactor.read_archived(3, "one")
    assert caught.value.problem.status == 500


async def test_compaction_goes_on_when_the_log_folder_cannot_be_read(
    node: LoneNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a flood of connections, compaction had ended for good."""

    def files() -> list[int]:
        raise OSError(24, "Too many open files")

    await node.submit("k")
    monkeypatch.setattr(node.storage.log, "get_file_sizes", files)
    compactor = node.driver.compactor
    assert list(compactor.run_round()) == []
    compactor.policy = compactor.policy._replace(quiet=0.0)
    assert list(compactor.run_round()) == [None]
    assert compactor.compactions == 1


@pytest.mark.costly
async def test_the_slot_of_a_frequent_task_does_not_grow_with_its_runs(node: LoneNode) -> None:
    """It is never quiet, so it kept every pruned run until all slots together had grown by 64 MB."""
    harness = CoreHarness()
    harness.set_members()
    harness.core.scheduler.keep_runs = 8
    policy = CompactionPolicy(quiet=120.0, slot_growth=8 << 10)
    compactor = Compactor(harness.core, node.storage, policy, flush_soon=harness.flush, clock=lambda: harness.now)
    compactor.start()
    harness.submit(make_spec("many", schedule="every 1m"), name="frequent")
    (ledger,) = [ledger for ledger in harness.core.replicator.ledgers.values() if ledger.submissions]
    stored_facts = []
    for number in range(150):
        harness.complete_next_run(number, notes={})
        list(compactor.run_round())
        stored_facts.append(len(list(ledger._iter_stored_facts())))
    assert max(stored_facts[100:]) <= 1.2 * max(stored_facts[:50])
    assert 3 <= compactor.compactions <= 30


@pytest.mark.parametrize(("returns_after", "compacted_after"), [(0, 30), (100, 129), (10_000, PARTITION_RETENTION)])
async def test_the_log_is_kept_for_a_region_that_is_out_of_reach(
    node: LoneNode, returns_after: int, compacted_after: float
) -> None:
    """For one small fact, whole slots crossed the wide area when it returned."""
    await node.submit("k")
    now = 0
    compactor = Compactor(node.core, node.storage, CompactionPolicy(), flush_soon=node.driver.flush, clock=lambda: now)
    compactor.start()
    far = make_member("b")
    far = msgspec.structs.replace(far, meta=msgspec.structs.replace(far.meta, region="far"))
    while not compactor.compactions and now < 2 * PARTITION_RETENTION:
        now += 1
        state = MemberState.DEAD if now < returns_after else MemberState.ALIVE
        node.core.ownership.regions.observe_members({far.id: msgspec.structs.replace(far, state=state)}, now)
        list(compactor.run_round())
    assert now == compacted_after
