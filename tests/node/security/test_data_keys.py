"""Encryption at rest: turn it on, change the key, turn it off. Nothing is lost, and nothing stays readable."""

from pathlib import Path

import pytest

from collect_node import Client
from node.app import App
from node.cli.node_flags import parse, run_setup
from node.config.config import EncryptionConfig
from node.files import CannotStart
from node.security.data_keys import DataKeys, read_key
from state.storage.archive import Archive, Rotten, Row
from state.storage.cipher import Cipher, Undecryptable
from state.storage.log import Log, rewrite_log
from tests.node.running import local_config, ready

CANARY = b"canary-7f3a"
ONE, TWO = "1" * 32, "2" * 32
SPEC = {
    "source": {"plugin": "bench"},
    "sink": {"plugin": "jsonl", "path": CANARY.decode()},
    "schedule": "0 0 1 1 *",
}


def readable(folder: Path) -> set[str]:
    files = (path for path in folder.rglob("*") if path.is_file() and CANARY in path.read_bytes())
    return {path.relative_to(folder).parts[0] for path in files} - {"audit"}


async def _live(root: Path, **encryption: str) -> int:
    """Start a node, add a task to its archive and one to its log, and stop it. Returns the number of its tasks."""
    app = App(local_config(root, "a", {f"encryption.{key}": value for key, value in encryption.items()}))
    await app.start()
    try:
        await ready(app)
        async with Client([app.url]) as client:
            await client.submit_task(SPEC)
            for slot in list(app.core.replicator.ledgers):
                app.driver.compactor.compact(slot)
            app.driver.compactor.store()
            await client.submit_task(SPEC)
            return len((await client.list_tasks()).items)
    finally:
        await app.stop()


async def test_the_life_of_an_encrypted_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    data, secret = tmp_path / ".a", tmp_path / ".a" / "secrets" / "BY_HAND"
    (tmp_path / "one").write_text(ONE)
    (tmp_path / "two").write_text(TWO)
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    assert await _live(tmp_path) == 2
    secret.parent.mkdir(exist_ok=True)
    secret.touch(0o600)
    secret.write_bytes(CANARY)
    assert readable(data) == {"log", "archive.sqlite", "secrets"}

    assert await _live(tmp_path, key="file:one", state="true") == 4
    assert readable(data) == set()
    stolen = DataKeys(data, EncryptionConfig(key=f"file:{tmp_path}/one")).secrets

    assert await _live(tmp_path, key=f"command:echo {TWO}", old_key="file:one", state="true") == 6
    with pytest.raises(Undecryptable):
        stolen.decrypt(secret.read_bytes())
    for key in ("", "file:one"):
        with pytest.raises(CannotStart, match="another key"):
            await _live(tmp_path, key=key)

    verify, last = parse(["--verify", "--data-dir", str(data)]), max(data.glob("log/*.log"))
    whole = last.read_bytes()
    last.write_bytes(whole[:60] + bytes(9) + whole[69:])
    assert run_setup(verify, {}) == 1
    assert f"{last} is damaged from byte 24" in capsys.readouterr().out
    last.write_bytes(whole[:-3])  # an interrupted write is no damage
    assert run_setup(verify, {}) == 0

    assert await _live(tmp_path, old_key="credential:two") == 8
    assert readable(data) == {"log", "archive.sqlite"}
    assert DataKeys(data, EncryptionConfig()).secrets.decrypt(secret.read_bytes()) == CANARY


def test_an_interrupted_change_is_finished_or_undone_at_the_next_start(tmp_path: Path) -> None:
    key = f"command:echo {ONE}"
    DataKeys(tmp_path, EncryptionConfig(key=key, state=True)).save()
    assert all(DataKeys(tmp_path, EncryptionConfig(key=key, state=state)).stale for state in (True, False))


def test_archived_batches_are_rewritten(tmp_path: Path) -> None:
    row = Row("b", 1, False, "default", None, {}, CANARY)
    plain, encrypted = Archive(tmp_path / "a"), Archive(tmp_path / "a", Cipher([ONE.encode()]))
    plain.stage(1, row)
    plain.commit()
    encrypted.rewrite()
    assert (encrypted.get(1, "b"), readable(tmp_path)) == (row, set())
    with pytest.raises(Rotten, match="another key"):
        plain.get(1, "b")
    plain.close()
    encrypted.close()


def test_the_records_behind_damage_are_rewritten_too(tmp_path: Path) -> None:
    cipher, found = Cipher([ONE.encode()]), []
    log = Log.open(tmp_path, lambda *_: None)
    log.append([CANARY, b"victim", CANARY])
    log.close()
    (path,) = tmp_path.glob("*.log")
    path.write_bytes(path.read_bytes().replace(b"victim", b"broken"))
    rewrite_log(tmp_path, cipher)
    log = Log.open(tmp_path, lambda payload, _: found.append(payload), salvage=True, cipher=cipher)
    (place,) = log.append([CANARY])
    assert (found, log.read(place), readable(tmp_path)) == ([CANARY] * 2, CANARY, set())
    log.close()


def test_no_key_is_used_twice_with_one_nonce_and_every_change_is_found() -> None:
    ciphers = [Cipher([ONE.encode()]) for _ in range(2)]
    assert len({cipher.encrypt(CANARY)[30:-16] for cipher in ciphers * 2}) == 4
    data = ciphers[0].encrypt(CANARY)
    for at in range(2, len(data)):
        for changed in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            with pytest.raises(Undecryptable):
                ciphers[1].decrypt(changed)


@pytest.mark.parametrize(
    ("source", "said"),
    [("command:exit 3", "exit code 3"), ("command:echo short", "openssl"), ("file:/absent", "/absent")],
)
def test_a_source_without_a_key_is_explained(source: str, said: str) -> None:
    with pytest.raises(CannotStart, match=said):
        read_key("encryption.key", source)
