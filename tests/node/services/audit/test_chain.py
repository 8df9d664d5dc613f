"""The audit log of one node: entries can be read back, and tampering is detected."""

import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from node.services.audit import chain as chains
from node.services.audit.chain import AuditChain, LogTampered
from tests.node.services.audit.entries import DAY, make_entry


def write_chain(folder: Path, *numbers: int) -> AuditChain:
    chain = AuditChain(folder, DAY)
    chain.append([make_entry(number) for number in numbers])
    return chain


def list_log_files(folder: Path) -> list[Path]:
    return sorted(folder.iterdir())


def test_entries_survive_a_restart_and_a_torn_write(tmp_path: Path) -> None:
    write_chain(tmp_path, 1, 2)
    with list_log_files(tmp_path)[0].open("ab") as file:
        file.write(b'{"previous":"')
    chain = write_chain(tmp_path, 3)
    assert [each.at for each in chain.iter_newest_entries()] == ["0003", "0002", "0001"]
    assert chain.verify({}) == chain.number == 3
    assert list_log_files(tmp_path)[0].stat().st_mode & 0o777 == 0o600


def forge_second_entry(lines: list[bytes]) -> list[bytes]:
    return [lines[0], lines[1].replace(b'"ci"', b'"me"'), *lines[2:]]


def forge_last_entry(lines: list[bytes]) -> list[bytes]:
    return [*lines[:-1], lines[-1].replace(b'"ci"', b'"me"')]


CHANGES: list[tuple[Callable[[list[bytes]], list[bytes]], str]] = [
    (forge_second_entry, "entry 2 was changed"),
    (forge_last_entry, "entry 4 was changed"),
    (lambda lines: lines[1:], "entry 0 was changed, or others beside it removed"),
    (lambda lines: [lines[0], *lines[2:]], "entry 1 was changed, or others beside it removed"),
    (lambda lines: lines[:-1], "the entries after 3 are missing"),
    (lambda lines: [lines[0], b"{}\n", *lines[2:]], "entry 2 was changed"),
]


@pytest.mark.parametrize(("change", "expected"), CHANGES)
def test_a_changed_or_removed_entry_is_detected(
    tmp_path: Path, change: Callable[[list[bytes]], list[bytes]], expected: str
) -> None:
    chain = write_chain(tmp_path, 1, 2, 3, 4)
    (path,) = list_log_files(tmp_path)
    path.write_bytes(b"".join(change(path.read_bytes().splitlines(keepends=True))))
    with pytest.raises(LogTampered, match=expected):
        chain.verify({})


def test_a_rebuilt_chain_is_detected_by_the_heads_that_others_store(tmp_path: Path) -> None:
    chain = write_chain(tmp_path / "true", 1, 2, 3)
    heads = {chain.number: chain.hash}
    assert chain.verify(heads) == 3
    forged = write_chain(tmp_path / "forged", 1, 4, 3, 5)
    assert forged.verify({}) == 4
    with pytest.raises(LogTampered, match="other nodes remember another"):
        forged.verify(heads)
    with pytest.raises(LogTampered, match="the entries after 2 are missing"):
        write_chain(tmp_path / "short", 1, 2).verify(heads)


def test_a_longer_log_in_place_of_the_true_one_is_found(tmp_path: Path) -> None:
    chain = write_chain(tmp_path, 1, 2)
    list_log_files(tmp_path)[0].unlink()
    write_chain(tmp_path, 3, 4, 5)
    with pytest.raises(LogTampered, match="after 2 were not written by this node"):
        chain.verify({})


def test_old_files_go_and_the_rest_can_still_be_verified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chains, "MAX_FILE_BYTES", 1)
    for number in (1, 2, 3):
        write_chain(tmp_path, number)
    old = time.time() - 2 * DAY
    os.utime(list_log_files(tmp_path)[0], (old, old))
    chain = write_chain(tmp_path, 4)
    assert [each.at for each in chain.iter_newest_entries()] == ["0004", "0003", "0002"]
    assert chain.verify({}) == 3
    list_log_files(tmp_path)[1].unlink()
    with pytest.raises(LogTampered, match="entries 3 to 3 are missing"):
        chain.verify({})
    monkeypatch.setattr(chains, "MAX_LOG_BYTES", 1)
    assert [each.at for each in write_chain(tmp_path, 5).iter_newest_entries()] == ["0005", "0004"]


def test_a_full_disk_leaves_no_half_of_an_entry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    chain, write = write_chain(tmp_path, 1), os.write

    def refuse(descriptor: int, data: bytes) -> int:
        if len(data) < 100:
            raise OSError(28, "No space left on device")
        return write(descriptor, data[:50])

    monkeypatch.setattr(os, "write", refuse)
    with pytest.raises(OSError, match="No space"):
        chain.append([make_entry(2)])
    monkeypatch.undo()
    chain.append([make_entry(3)])
    assert chain.verify({}) == chain.number == 2


def write_tenant_chain(folder: Path) -> AuditChain:
    chain = AuditChain(folder, DAY)
    tenants = [None, "sales", "other", "sales", "sales"]
    chain.append([replace(make_entry(number), tenant=tenant) for number, tenant in enumerate(tenants, 1)])
    return chain


def test_the_old_entries_of_a_tenant_go_and_the_heads_still_hold(tmp_path: Path) -> None:
    chain = write_tenant_chain(tmp_path)
    heads = {chain.number: chain.hash}
    counts = [
        chain.expire_tenant_entries("sales", before="0005", now="0006", plan=plan) for plan in (True, False, False)
    ]
    assert counts == [2, 2, 0]
    assert [each.at for each in chain.iter_newest_entries()] == ["0006", "0005", "0003", "0001"]
    assert b'"/2"' not in list_log_files(tmp_path)[0].read_bytes()
    assert list_log_files(tmp_path)[0].stat().st_mode & 0o777 == 0o600
    assert AuditChain(tmp_path, DAY).verify(heads) == 6


@pytest.mark.parametrize("attack", ["delete", "change", "change before a stub"])
def test_a_deletion_hides_no_attack(tmp_path: Path, attack: str) -> None:
    chain = write_tenant_chain(tmp_path)
    chain.expire_tenant_entries("sales", before="0005", now="0006", plan=False)
    (file,) = list_log_files(tmp_path)
    data = file.read_bytes()
    old = data.splitlines()[2]
    new = chains._make_stub(old) if attack == "delete" else old.replace(b'"ci"', b'"me"')
    if attack == "change before a stub":
        data = data.replace(chains._hash_line(old).encode(), chains._hash_line(new).encode())
    file.write_bytes(data.replace(old, new))
    with pytest.raises(LogTampered):
        chain.verify({})


def remove_beginning(folder: Path, count: int) -> None:
    """Remove the first entries, and name the file after the first one that is left."""
    (path,) = list_log_files(folder)
    lines = path.read_bytes().splitlines(keepends=True)
    path.unlink()
    (folder / f"{count + 1:012d}.jsonl").write_bytes(b"".join(lines[count:]))


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("count", [1, 3, 4])
def test_a_removed_beginning_is_found(tmp_path: Path, count: int, *, restart: bool) -> None:
    chain = write_chain(tmp_path, 1, 2, 3, 4)
    remove_beginning(tmp_path, count)
    chain = AuditChain(tmp_path, DAY) if restart else chain
    for _ in range(2):
        with pytest.raises(LogTampered, match=f"entries 1 to {count} were removed before their time"):
            chain.verify({})
        chain.append([make_entry(5)])


def test_a_forged_last_entry_does_not_explain_the_removal_of_young_entries(tmp_path: Path) -> None:
    chain = write_chain(tmp_path, 1)
    heads = {1: chain.hash}
    chain.append([make_entry(2), make_entry(3)])
    chain._first = 4
    chain.append([make_entry(4)])
    remove_beginning(tmp_path, 3)
    with pytest.raises(LogTampered, match="entries 2 to 3 were removed"):
        AuditChain(tmp_path, 90 * DAY).verify(heads)
