"""Repairs a damaged log file: its slots are compacted and the file is put aside, unless something in it is needed."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from node.services.verify.logs import CheckEnvelopes, CheckLogFile, LogCheck, Mender, RepairLogFile
from state.document import UpdateItem
from tests.node.runtime.alone import LoneNode, restart_and_hash


class CheckedNode(LoneNode):
    """Checks and repairs its own log."""

    def __init__(self, data: Path) -> None:
        super().__init__(data)
        self.check, self.mender = LogCheck(self.driver), Mender(self.driver)
        self.file = self.storage.folder / "00000001.log"

    async def find_damaged_records(self) -> list[Any]:
        records: list[Any] = (await self.check.check_envelopes(CheckEnvelopes((-1, "", 0))))["damaged"]
        return records

    async def find_damaged_ranges(self) -> list[Any]:
        ranges: list[Any] = []
        number: int | None = 0
        while number is not None:
            answer: Any = await self.check.check_file(CheckLogFile(number))
            ranges += answer["wounds"]
            number = answer["next"]
        return ranges

    def flip_bytes(self, *offsets: int) -> None:
        """Change these bytes of the first log file."""
        data = bytearray(self.file.read_bytes())
        for offset in offsets:
            data[offset] ^= 0xFF
        self.file.write_bytes(data)


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[CheckedNode]:
    """With twenty tasks in an intact log."""
    monkeypatch.setattr("node.services.verify.logs.REPAIR_RETRY_DELAY", 0.0)
    new_node = CheckedNode(tmp_path)
    new_node.start()
    for number in range(20):
        await new_node.submit(f"k{number}")
    assert (await new_node.find_damaged_records(), await new_node.find_damaged_ranges()) == ([], [])
    yield new_node
    await new_node.driver.close()


async def test_a_damaged_file_is_replaced_while_writes_go_on(node: CheckedNode, tmp_path: Path) -> None:
    node.flip_bytes(6, 40, 900, 1500)
    assert len(await node.find_damaged_records()) >= 2
    assert 0 in {wound[2] for wound in await node.find_damaged_ranges()}
    more = asyncio.gather(*(node.submit(f"more {number}") for number in range(20)))
    mended = await node.mender.repair_file(RepairLogFile(1))
    await more
    assert mended["gone"]
    assert not node.file.exists()
    assert (await node.find_damaged_records(), await node.find_damaged_ranges()) == ([], [])
    await node.driver.close()
    assert await restart_and_hash(tmp_path) == node.get_ledger_hashes()


async def test_a_file_stays_while_something_in_it_is_needed(node: CheckedNode) -> None:
    """A slot that waits for an archived submission cannot be compacted."""
    node.flip_bytes(40)
    ledger = node.core.replicator.ensure_ledger(node.storage.log_index.list_slots_in_file(1)[0])
    ledger.unresolved[1, 1] = UpdateItem(1, None, 1, b""), 1
    with capture_logs() as logged:
        assert not (await node.mender.repair_file(RepairLogFile(1)))["gone"]
    assert "could not be repaired" in logged[-1]["event"]
    assert node.file.exists()
    ledger.unresolved.clear()
    assert (await node.mender.repair_file(RepairLogFile(1)))["gone"]


async def test_a_file_that_was_put_aside_is_not_looked_for_again(node: CheckedNode) -> None:
    node.flip_bytes(40)
    assert (await node.mender.repair_file(RepairLogFile(1)))["gone"]
    assert await node.mender.repair_file(RepairLogFile(1)) == {"folded": 0, "gone": True}
