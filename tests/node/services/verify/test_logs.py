"""Repairs a damaged log file: its slots are compacted and the file is put aside, unless something in it is needed."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from node.services.verify.logs import CheckEnvelopes, CheckLogFile, DiskCheck, Mender, RepairLogFile
from state.document import Item
from tests.node.runtime.alone import LoneNode, restarted


class CheckedNode(LoneNode):
    """Checks and repairs its own log."""

    def __init__(self, data: Path) -> None:
        super().__init__(data)
        self.check, self.mender = DiskCheck(self.driver), Mender(self.driver)
        self.file = self.storage.folder / "00000001.log"

    async def damaged(self) -> list[Any]:
        found: list[Any] = (await self.check.check_envelopes(CheckEnvelopes((-1, "", 0))))["damaged"]
        return found

    async def wounds(self) -> list[Any]:
        found: list[Any] = []
        number: int | None = 0
        while number is not None:
            answer: Any = await self.check.check_file(CheckLogFile(number))
            found += answer["wounds"]
            number = answer["next"]
        return found

    def flip(self, *offsets: int) -> None:
        """Change these bytes of the first log file."""
        data = bytearray(self.file.read_bytes())
        for offset in offsets:
            data[offset] ^= 0xFF
        self.file.write_bytes(data)


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[CheckedNode]:
    """With twenty tasks in an intact log."""
    monkeypatch.setattr("node.services.verify.logs.PAUSE", 0.0)
    made = CheckedNode(tmp_path)
    made.start()
    for number in range(20):
        await made.submit(f"k{number}")
    assert (await made.damaged(), await made.wounds()) == ([], [])
    yield made
    await made.driver.close()


async def test_a_damaged_file_is_replaced_while_writes_go_on(node: CheckedNode, tmp_path: Path) -> None:
    node.flip(6, 40, 900, 1500)
    assert len(await node.damaged()) >= 2
    assert 0 in {wound[2] for wound in await node.wounds()}
    more = asyncio.gather(*(node.submit(f"more {number}") for number in range(20)))
    mended = await node.mender.repair_file(RepairLogFile(1))
    await more
    assert mended["gone"]
    assert not node.file.exists()
    assert (await node.damaged(), await node.wounds()) == ([], [])
    await node.driver.close()
    assert await restarted(tmp_path) == node.contents()


async def test_a_file_stays_while_something_in_it_is_needed(node: CheckedNode) -> None:
    """A slot that waits for an archived batch cannot be compacted."""
    node.flip(40)
    ledger = node.core.replicator.ledger(node.storage.places.slots_in(1)[0])
    ledger.unresolved[1, 1] = Item(1, None, 1, b""), 1
    with capture_logs() as logged:
        assert not (await node.mender.repair_file(RepairLogFile(1)))["gone"]
    assert "could not be repaired" in logged[-1]["event"]
    assert node.file.exists()
    ledger.unresolved.clear()
    assert (await node.mender.repair_file(RepairLogFile(1)))["gone"]


async def test_a_file_that_was_put_aside_is_not_looked_for_again(node: CheckedNode) -> None:
    node.flip(40)
    assert (await node.mender.repair_file(RepairLogFile(1)))["gone"]
    assert await node.mender.repair_file(RepairLogFile(1)) == {"folded": 0, "gone": True}
