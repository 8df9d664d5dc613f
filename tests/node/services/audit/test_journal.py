"""What a node records of requests, while its disk is slow or full."""

import asyncio
import contextlib
import threading
import time
from pathlib import Path

import pytest

from node.services.audit import chain as chains
from node.services.audit.chain import AuditChain
from node.services.audit.journal import AuditJournal, ReadAuditEntries
from tests.node.services.audit.entries import DAY, make_entry
from tests.support.waiting import wait_until


async def test_a_cancelled_write_does_not_overlap_the_next_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = chains._append_durably
    has_begun = threading.Event()

    def slowly(path: Path, data: bytes) -> None:
        has_begun.set()
        time.sleep(0.1)
        write(path, data)

    monkeypatch.setattr(chains, "_append_durably", slowly)
    journal = AuditJournal(AuditChain(tmp_path, DAY))
    journal._entries.append(make_entry(1))
    first = asyncio.create_task(journal.flush())
    await wait_until(has_begun.is_set)
    first.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await first
    journal._entries.append(make_entry(2))
    await journal.flush()
    assert await journal.verify_chain({}) == (2, "")
    assert AuditChain(tmp_path, DAY).verify({}) == 2


async def test_entries_wait_for_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_path: Path, _data: bytes) -> None:
        raise OSError(28, "No space left on device")

    journal = AuditJournal(AuditChain(tmp_path, DAY))
    journal._entries.extend([make_entry(1), make_entry(2)])
    with monkeypatch.context() as full:
        full.setattr(chains, "_append_durably", refuse)
        assert await journal.read_latest(ReadAuditEntries()) == []
    journal._entries.append(make_entry(3))
    assert [each.at for each in await journal.read_latest(ReadAuditEntries())] == ["0001", "0002", "0003"]
