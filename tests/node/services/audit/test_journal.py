"""What a node records of requests, while its disk is slow or full."""

import asyncio
import contextlib
import time
from pathlib import Path

import pytest

from node.services.audit import chain as chains
from node.services.audit.chain import Chain
from node.services.audit.journal import Journal, ReadAuditEntries
from tests.node.services.audit.test_chain import DAY, entry


async def test_a_write_that_is_cancelled_does_not_meet_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = chains._write

    def slowly(path: Path, data: bytes) -> None:
        time.sleep(0.1)
        write(path, data)

    monkeypatch.setattr(chains, "_write", slowly)
    journal = Journal(Chain(tmp_path, DAY))
    journal._entries.append(entry(1))
    first = asyncio.create_task(journal.write())
    await asyncio.sleep(0.05)
    first.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await first
    journal._entries.append(entry(2))
    await journal.write()
    assert await journal.verify({}) == (2, "")
    assert Chain(tmp_path, DAY).verify({}) == 2


async def test_entries_wait_for_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_path: Path, _data: bytes) -> None:
        raise OSError(28, "No space left on device")

    journal = Journal(Chain(tmp_path, DAY))
    journal._entries.extend([entry(1), entry(2)])
    with monkeypatch.context() as full:
        full.setattr(chains, "_write", refuse)
        assert await journal.last(ReadAuditEntries()) == []
    journal._entries.append(entry(3))
    assert [each.at for each in await journal.last(ReadAuditEntries())] == ["0001", "0002", "0003"]
