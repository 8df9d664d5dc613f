"""Dead letters with masked values are encrypted on disk without any setting. Other state stays as it is."""

import json
import zlib
from pathlib import Path

import pytest

from collect_node import AsyncClient
from node.startup.app import NodeApp
from state.facts import LetterFact, LetterList, encode_fact
from state.snapshot import StoredFact
from state.storage.archive import Archive, ArchiveRow, compress_facts
from state.storage.cipher import Cipher
from tests.node.running import make_local_config, wait_until_ready

CANARY = "canary-7f3a@example.org"


def find_plaintext(data: Path) -> set[str]:
    files = (path for path in data.rglob("*") if path.is_file() and CANARY.encode() in path.read_bytes())
    return {path.relative_to(data).parts[0].removesuffix("-wal") for path in files}


@pytest.mark.costly
@pytest.mark.parametrize("masks", [True, False])
async def test_only_dead_letters_with_masked_values_are_encrypted(tmp_path: Path, *, masks: bool) -> None:
    (tmp_path / "rows.jsonl").write_text(json.dumps({"id": "x", "email": CANARY}) + '\n{"id": "1", "email": "a"}\n')
    transforms = [{"plugin": "fields", "types": {"id": "int64"}}]
    if masks:
        transforms.append({"plugin": "fields", "mask": {"email": "redact"}})
    spec = {
        "name": "users",
        "source": {"plugin": "jsonl", "path": "rows.jsonl"},
        "transform": transforms,
        "sink": {"plugin": "discard"},
        "errors": {"max": 5},
    }

    # Each start must read what the one before has stored: first the log, then the snapshot.
    for start in range(3):
        app = NodeApp(make_local_config(tmp_path, "a"))
        await app.start()
        try:
            await wait_until_ready(app)
            async with AsyncClient([app.url]) as client:
                if start == 0:
                    await client.submit_task(spec)
                    await client.wait("users", check=False)
                (letter,) = (await client.list_dead_letters("users")).items
                assert letter.record["email"] == ("***" if masks else CANARY)
                if start == 0:
                    assert find_plaintext(tmp_path / ".a") == (set() if masks else {"log"})
                    await client.control_task("users", "retry", {"dead_letters": True})
                    await client.wait("users", check=False)
            if start == 1:
                for slot in list(app.core.replicator.ledgers):
                    app.driver.compactor.compact_slot(slot)
                app.driver.compactor.commit_staged_rows()
        finally:
            await app.stop()
        if masks:
            assert find_plaintext(tmp_path / ".a") == set()


@pytest.mark.parametrize("hidden", [["email"], None])
def test_an_archived_dead_letter_stays_encrypted_when_the_state_is_not(
    tmp_path: Path, hidden: list[str] | None
) -> None:
    letter = LetterFact("1", "0", "", 1, "transform fields", "cast", "", 1, {"email": CANARY}, hidden=hidden)
    data = compress_facts([StoredFact("l|s|0|r|a.1|1", encode_fact(LetterList([letter])))])
    assert CANARY.encode() in zlib.decompress(data)

    path = tmp_path / "archive.sqlite"
    archive = Archive(path, Cipher([b"k" * 32], plain=True))
    archive.stage_row(0, ArchiveRow("s", 1, lasting=False, tenant="default", name=None, states={}, data=data))
    for write in (archive.commit, archive.reencrypt):
        write()
        archive.truncate_wal()
        assert (data in path.read_bytes()) == (hidden is None)
        row = archive.get(0, "s")
        assert row
        assert row.data == data
    archive.close()
