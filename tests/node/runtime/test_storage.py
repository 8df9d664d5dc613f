"""Where envelopes lie in the log, and a data directory that lacks its archive."""

from pathlib import Path

import pytest

from node.runtime.storage import LogIndex, Storage
from state.envelope import Writer
from state.storage.log import LogLocation, UnreadableStorage
from tests.node.runtime.alone import LoneNode, restart_and_hash


def test_the_oldest_file_of_a_slot_is_known_after_a_repair() -> None:
    """A repaired log has places out of order, so the first place is not the oldest."""
    places = LogIndex()
    for seq, file in ((1, 5), (2, 3), (3, 4)):
        places.record_location(7, "w.1", seq, LogLocation(file, 16))
    assert places.group_by_oldest_file() == {3: [7]}
    places.drop_compacted(7, {Writer("w.1"): 2})
    assert places.group_by_oldest_file() == {4: [7]}


async def test_a_log_without_its_archive_is_refused(tmp_path: Path) -> None:
    """Finished tasks and what other replicas sent may be in the archive alone."""
    node = LoneNode(tmp_path)
    node.start()
    await node.submit("k")
    await node.driver.close()
    node.storage.submissions.archive.path.unlink()
    with pytest.raises(UnreadableStorage, match=r"archive\.sqlite is missing.*--salvage"):
        Storage(tmp_path)
    assert await restart_and_hash(tmp_path, salvage=True) == node.get_ledger_hashes()
