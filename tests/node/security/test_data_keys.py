"""Encryption at rest: turn it on, change the key, turn it off. Nothing is lost, and nothing stays readable."""

from pathlib import Path

import pytest

from collect_node import AsyncClient
from node.base.data_directory import CannotStart
from node.commands.cli.node_flags import parse_flags, run_setup
from node.config.config import EncryptionConfig
from node.security.data_keys import DataKeys, read_key
from node.startup.app import NodeApp
from state.storage.archive import Archive, ArchiveRow, CorruptData
from state.storage.cipher import Cipher, Undecryptable
from state.storage.log import Log, rewrite_log
from tests.node.running import make_local_config, wait_until_ready

CANARY = b"canary-7f3a"
FIRST_KEY, SECOND_KEY = "1" * 32, "2" * 32
SPEC = {
    "source": {"plugin": "bench"},
    "sink": {"plugin": "jsonl", "path": CANARY.decode()},
    "schedule": "0 0 1 1 *",
}


def find_plaintext(folder: Path) -> set[str]:
    files = (path for path in folder.rglob("*") if path.is_file() and CANARY in path.read_bytes())
    return {path.relative_to(folder).parts[0] for path in files} - {"audit"}


async def _run_node_once(root: Path, **encryption: str) -> int:
    """Start a node, add a task to its archive and one to its log, and stop it. Returns the number of its tasks."""
    app = NodeApp(make_local_config(root, "a", {f"encryption.{key}": value for key, value in encryption.items()}))
    await app.start()
    try:
        await wait_until_ready(app)
        async with AsyncClient([app.url]) as client:
            await client.submit_task(SPEC)
            for slot in list(app.core.replicator.ledgers):
                app.driver.compactor.compact_slot(slot)
            app.driver.compactor.commit_staged_rows()
            await client.submit_task(SPEC)
            return len((await client.list_tasks()).items)
    finally:
        await app.stop()


@pytest.mark.costly
async def test_encryption_is_enabled_rotated_and_disabled_without_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    data, secret = tmp_path / ".a", tmp_path / ".a" / "secrets" / "BY_HAND"
    (tmp_path / "one").write_text(FIRST_KEY)
    (tmp_path / "two").write_text(SECOND_KEY)
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    assert await _run_node_once(tmp_path) == 2
    secret.parent.mkdir(exist_ok=True)
    secret.touch(0o600)
    secret.write_bytes(CANARY)
    assert find_plaintext(data) == {"log", "archive.sqlite", "secrets"}

    assert await _run_node_once(tmp_path, key="file:one", state="true") == 4
    assert find_plaintext(data) == set()
    stolen = DataKeys(data, EncryptionConfig(key=f"file:{tmp_path}/one")).secrets

    assert await _run_node_once(tmp_path, key=f"command:echo {SECOND_KEY}", old_key="file:one", state="true") == 6
    with pytest.raises(Undecryptable):
        stolen.decrypt(secret.read_bytes())
    for key in ("", "file:one"):
        with pytest.raises(CannotStart, match="another key"):
            await _run_node_once(tmp_path, key=key)

    verify, last = parse_flags(["--verify", "--data-dir", str(data)]), max(data.glob("log/*.log"))
    whole = last.read_bytes()
    last.write_bytes(whole[:60] + bytes(9) + whole[69:])
    assert run_setup(verify, {}) == 1
    assert f"{last} is damaged from byte 24" in capsys.readouterr().out
    last.write_bytes(whole[:-3])  # an interrupted write is no damage
    assert run_setup(verify, {}) == 0

    assert await _run_node_once(tmp_path, old_key="credential:two") == 8
    assert find_plaintext(data) == {"log", "archive.sqlite"}
    assert DataKeys(data, EncryptionConfig()).secrets.decrypt(secret.read_bytes()) == CANARY


def test_an_interrupted_change_is_finished_or_undone_at_the_next_start(tmp_path: Path) -> None:
    key = f"command:echo {FIRST_KEY}"
    DataKeys(tmp_path, EncryptionConfig(key=key, state=True)).save()
    assert all(DataKeys(tmp_path, EncryptionConfig(key=key, state=state)).needs_rewrite for state in (True, False))


def test_archived_submissions_are_rewritten(tmp_path: Path) -> None:
    row = ArchiveRow("b", 1, False, "default", None, {}, CANARY)
    plain, encrypted = Archive(tmp_path / "a"), Archive(tmp_path / "a", Cipher([FIRST_KEY.encode()]))
    plain.stage_row(1, row)
    plain.commit()
    encrypted.reencrypt()
    assert (encrypted.get(1, "b"), find_plaintext(tmp_path)) == (row, set())
    with pytest.raises(CorruptData, match="another key"):
        plain.get(1, "b")
    plain.close()
    encrypted.close()


def test_the_records_behind_damage_are_rewritten_too(tmp_path: Path) -> None:
    cipher, payloads = Cipher([FIRST_KEY.encode()]), []
    log = Log.open(tmp_path, lambda *_: None)
    log.append([CANARY, b"victim", CANARY])
    log.close()
    (path,) = tmp_path.glob("*.log")
    path.write_bytes(path.read_bytes().replace(b"victim", b"broken"))
    rewrite_log(tmp_path, cipher)
    log = Log.open(tmp_path, lambda payload, _: payloads.append(payload), salvage=True, cipher=cipher)
    (place,) = log.append([CANARY])
    assert (payloads, log.read(place), find_plaintext(tmp_path)) == ([CANARY] * 2, CANARY, set())
    log.close()


def test_no_key_is_used_twice_with_one_nonce_and_every_change_is_found() -> None:
    ciphers = [Cipher([FIRST_KEY.encode()]) for _ in range(2)]
    assert len({cipher.encrypt(CANARY)[30:-16] for cipher in ciphers * 2}) == 4
    data = ciphers[0].encrypt(CANARY)
    for at in range(2, len(data)):
        for changed in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            with pytest.raises(Undecryptable):
                ciphers[1].decrypt(changed)


@pytest.mark.parametrize(
    ("source", "message"),
    [("command:exit 3", "exit code 3"), ("command:echo short", "openssl"), ("file:/absent", "/absent")],
)
def test_a_source_without_a_key_is_explained(source: str, message: str) -> None:
    with pytest.raises(CannotStart, match=message):
        read_key("encryption.key", source)
