"""Files that are still being uploaded, and the faults of SFTP servers and of Azure."""

import asyncio
import csv
import gzip
import os
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from msgspec.structs import replace

from collect_node._plugin.context import replace_internal
from collect_node._plugin.outcomes import Doubt
from collect_node.plugin import Checkpoint, CollectContext, Permanent, Retryable
from collect_node.plugin.testing import FolderRoots, make_context
from collect_node.schema.connections import SshTunnel
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.text import LinesSource
from plugins.files.stores import uploads
from plugins.files.stores.clouds import Azure
from tests.plugins.buckets import Container, SftpFolder
from tests.plugins.files.folder_tasks import Task, make_rows
from tests.plugins.sample_data import make_request
from tests.support.file_sinks import make_batch
from tests.support.processes import find_child
from tests.support.remote_files import CSV, ROWS, collect_records
from tests.support.servers import AZURE_KEY, run_sshd, sign_for_azure


@pytest.fixture(autouse=True)
def _wait_briefly(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("REST_SECONDS", "WATCH_SECONDS", "MAX_WAIT_SECONDS"):
        monkeypatch.setattr(uploads, name, 0.05)


@pytest.fixture
def server(sshd: SshTunnel, tmp_path: Path) -> SftpFolder:
    return SftpFolder(sshd, tmp_path)


class Inbox:
    """Repeats a CSV source as a task would."""

    def __init__(self, root: Path, **options: Any) -> None:
        self.root, self.options, self.warnings, self.state = root, options, list[str](), dict[str, Any]()
        self.notes = list[str]()
        self.kind: Any = CsvSource

    async def run(self, mode: str = "incremental", after_plan: Any = bool) -> list[Any]:
        source, request = self.kind(), make_request(mode=mode, source_state=self.state, replaces_rows=mode == "full")
        context = make_context(self.kind.Options(**self.options), roots=FolderRoots(self.root))
        context = replace_internal(context, note=self.notes.append)
        await source.initialize(replace(context, warn=self.warnings.append))
        try:
            plans = await source.plan(request)
            after_plan()
            contexts = (CollectContext(request=request, shard=plan) for plan in plans)
            records = [row for shard in contexts async for batch in source.collect(shard) for row in batch.records]
        finally:
            await source.shutdown()
        self.state |= source.source_state
        return records


@pytest.mark.parametrize("name", ["a.csv", "a.csv.gz"])
async def test_a_local_file_is_read_when_its_writer_has_closed_it(tmp_path: Path, name: str) -> None:
    inbox, data = Inbox(tmp_path, path="*"), gzip.compress(CSV) if name.endswith(".gz") else CSV
    (tmp_path / "b.csv.part").write_bytes(CSV)
    with (tmp_path / name).open("wb", buffering=0) as file:
        file.write(data[:1000])
        assert await inbox.run() == []
        with pytest.raises(Retryable, match="a program has it open for writing"):
            await inbox.run("full")
        file.write(data[1000:])
    assert await inbox.run() == ROWS
    assert f"{name} is left for a later run" in inbox.warnings[0]
    assert "b.csv.part is not read, because of a temporary name" in inbox.notes[0]
    assert await Inbox(tmp_path, path="*.part").run("full") == ROWS


@pytest.mark.parametrize("size", [32768, CSV.index(b"\n1234,") + 3])
async def test_a_stalled_upload_is_not_read(server: SftpFolder, tmp_path: Path, size: int) -> None:
    inbox = Inbox(tmp_path, path=f"{server.base}/*.csv", **server.options)
    (tmp_path / "a.csv").write_bytes(CSV[:size])
    os.utime(tmp_path / "a.csv", (time.time() - 120,) * 2)
    assert await inbox.run() == []
    assert "it looks cut off" in inbox.notes[0]
    with pytest.raises(Retryable, match=r"still uploading.*min_age = 0"):
        await inbox.run("full")
    server.put("a.csv", CSV)
    assert [await inbox.run(), await inbox.run()] == [ROWS, []]
    server.put("a.csv", CSV + b"-1,Ulm\n")
    assert await inbox.run() == [{"id": "-1", "town": "Ulm"}]


async def test_a_slow_listing_leaves_time_to_watch_a_file(
    server: SftpFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    judge_end = uploads._judge_end

    def judge_slowly(*arguments: Any, **options: Any) -> tuple[float, str]:
        time.sleep(2 * uploads.MAX_WAIT_SECONDS)
        return judge_end(*arguments, **options)

    monkeypatch.setattr(uploads, "_judge_end", judge_slowly)
    (tmp_path / "a.csv").write_bytes(CSV)
    os.utime(tmp_path / "a.csv", (time.time() - 120,) * 2)
    assert await Inbox(tmp_path, path=f"{server.base}/a.csv", **server.options).run("full") == ROWS


async def test_a_full_run_reports_an_upload_that_may_have_stalled_at_a_line_end(
    server: SftpFolder, tmp_path: Path
) -> None:
    async def list_notes(size: int, age: float, **options: Any) -> list[str]:
        inbox = Inbox(tmp_path, path=f"{server.base}/a.csv", **server.options, **options)
        (tmp_path / "a.csv").write_bytes(b"a,b\n" + b"1,2\n" * (size // 4 - 1))
        os.utime(tmp_path / "a.csv", (time.time() - age,) * 2)
        assert len(await inbox.run("full")) == size // 4 - 1
        assert not inbox.warnings
        return inbox.notes

    assert "a.csv is less than 10 minutes old" in (await list_notes(40, 60))[0]
    assert await list_notes(40, 60, min_age=30) == await list_notes(40, 700) == []
    for size in (32_768, 261_120):
        with pytest.raises(Retryable, match="it looks cut off"):
            await list_notes(size, 60)


async def test_a_full_run_waits_for_a_recent_upload_that_would_shrink_the_copy(
    server: SftpFolder, tmp_path: Path
) -> None:
    inbox = Inbox(tmp_path, path=f"{server.base}/a.csv", **server.options)

    async def copy_upload(rows: int, age: float) -> None:
        (tmp_path / "a.csv").write_bytes(b"a,b\n" + b"1,2\n" * rows)
        os.utime(tmp_path / "a.csv", (time.time() - age,) * 2)
        assert len(await inbox.run("full")) == rows

    await copy_upload(20, 60)
    with pytest.raises(Retryable, match="it is smaller than in the last run"):
        await copy_upload(10, 60)
    await copy_upload(30, 60)
    await copy_upload(10, 700)
    assert not inbox.warnings


@pytest.mark.parametrize(("start", "rest"), [(b"1,Ulm\n", b"2,Bonn\n"), (b"1,Ulm", b"\n2,Bonn\n"), (b"1,U", b"lm\n")])
async def test_a_full_run_stops_if_its_last_line_grows(tmp_path: Path, start: bytes, rest: bytes) -> None:
    file, inbox = tmp_path / "a.csv", Inbox(tmp_path, path="a.csv")
    file.write_bytes(b"id,town\n" + start)
    run = inbox.run("full", lambda: file.write_bytes(b"id,town\n" + start + rest))
    if start == b"1,U":
        with pytest.raises(Doubt, match=r"its last line was read before it was complete.*partial-file"):
            await run
    else:
        assert await run == [{"id": "1", "town": "Ulm"}]
    assert not inbox.warnings


async def test_a_full_run_leaves_out_the_line_that_a_logger_is_writing(tmp_path: Path) -> None:
    inbox = Inbox(tmp_path, path="app.log", field="line")
    inbox.kind = LinesSource
    with (tmp_path / "app.log").open("wb", buffering=0) as log:
        log.write(b"started\nsto")
        assert await inbox.run("full", lambda: log.write(b"pped\n")) == [{"line": "started"}]
    assert not inbox.warnings


async def test_a_file_that_grows_after_the_plan_is_noticed(server: SftpFolder, tmp_path: Path) -> None:
    server.put("a.csv", CSV)
    with pytest.raises(Permanent, match="have changed"):
        await Inbox(tmp_path, path=f"{server.base}/a.csv", **server.options).run(
            "full", lambda: server.put("a.csv", CSV + b"1,Ulm\n")
        )


async def test_a_wrong_host_key_or_login_is_explained(server: SftpFolder, sshd: SshTunnel, tmp_path: Path) -> None:
    import asyncssh

    path, good = f"{server.base}/a.csv", server.options["sftp"]
    other = asyncssh.generate_private_key("ssh-ed25519").export_public_key().decode()
    for wrong, message in (
        (replace(good, host_key=other), "does not have the expected host key.*host_key in the table sftp"),
        (replace(good, host_key=""), "has no host key"),
        (replace(good, private_key="", password="wrong"), "refused the login"),
    ):
        with pytest.raises(Permanent, match=message):
            await collect_records(CsvSource, path=path, sftp=wrong)
    server.put("a.csv", CSV)
    scanned = replace(good, host_key=f"# a comment\n[{sshd.host}]:{sshd.port} {sshd.host_key}")
    assert await Inbox(tmp_path, path=path, sftp=scanned).run("full") == ROWS


@pytest.mark.slow
async def test_a_cut_connection_and_a_full_disk_lose_nothing(tmp_path: Path) -> None:
    for name in ("keys", "remote", "copy"):
        (tmp_path / name).mkdir()
    limited = "ForceCommand=trap '' XFSZ; ulimit -f 100; exec /usr/lib/openssh/sftp-server"
    with run_sshd(tmp_path / "keys", limited) as ssh:
        task = Task(tmp_path / "copy", bucket=SftpFolder(ssh, tmp_path / "remote"))
        with pytest.raises(Retryable, match="disk is probably full"):
            await task.write_shard(0, "0", make_rows(range(50_000)), step=50_000)
        sink, _ = await task.open_shard(0)
        await sink.write(make_batch(make_rows([1, 2]), None, 2))
        daemon = find_child(str(ssh.port))
        for process in daemon.children(recursive=True):
            process.suspend()
        commit = asyncio.create_task(sink.commit(None, Checkpoint(2)))
        await asyncio.sleep(0.3)
        for process in reversed(daemon.children(recursive=True)):
            process.kill()
        with pytest.raises(Retryable, match=r"the connection to the SSH server .* was lost"):
            await commit
        await sink.shutdown()
        await task.run(0, [1, 2, 3])
        task.check([1, 2, 3])


async def test_azure_takes_a_connection_string_and_ignores_the_environment(
    azurite: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    Container(azurite).put("a.csv", CSV)
    for name, value in {"ACCOUNT_KEY": AZURE_KEY, "USE_EMULATOR": "true", "ENDPOINT": "http://127.0.0.1:1"}.items():
        monkeypatch.setenv(f"AZURE_STORAGE_{name}", value)
    azure = Azure(connection_string=f"AccountName=acct;AccountKey={AZURE_KEY};BlobEndpoint={azurite};")
    for path in ("az://files/*.csv", "abfss://files@acct/a.csv"):
        assert await collect_records(CsvSource, path=path, azure=azure) == ROWS
    with pytest.raises(Permanent, match="there is no such container"):
        await collect_records(CsvSource, path="az://none/a.csv", azure=azure)
    for key in ("", "d3Jvbmc="):
        with pytest.raises(Permanent, match="access is refused"):
            await collect_records(
                CsvSource, path="az://files/a.csv", azure=Azure(account="acct", endpoint=azurite, account_key=key)
            )


async def test_azure_takes_a_shared_access_signature(azurite: str) -> None:
    Container(azurite).put("a.csv", CSV)
    fields = {"sv": "2019-02-02", "ss": "b", "srt": "sco", "sp": "rl", "se": "2099-01-01T00:00:00Z"}
    fields["sig"] = sign_for_azure("acct\nrl\nb\nsco\n\n2099-01-01T00:00:00Z\n\n\n2019-02-02\n")
    azure = Azure(account="acct", endpoint=azurite, sas_token=f"?{urlencode(fields)}")
    assert await collect_records(CsvSource, path="az://files/*.csv", azure=azure) == ROWS


@pytest.mark.parametrize("size", [0, 2, 3, 7, 8, 9, 11, 13, 14])
@pytest.mark.parametrize("data", [b"id,town\n1,Ulm\n2,Bonn\n", b"id\r\n1000\r\n2000\r\n3000\r\n"])
async def test_an_upload_that_continues_after_it_was_read_is_whole_or_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, data: bytes, size: int
) -> None:
    monkeypatch.setattr("plugins.files.reading.lines.SETTLE_SECONDS", -1.0)
    inbox, records = Inbox(tmp_path, path="*.csv", min_age=0), []
    for content in (data[:size], data):
        (tmp_path / "a.csv").write_bytes(content)
        records += await inbox.run()
    expected = list(csv.DictReader(data.decode().splitlines()))
    assert [record for record in records if record in expected] == expected
    assert [text.notice.effect for text in inbox.warnings] == ([] if records == expected else ["gap"])
    assert len(records) <= len(expected) + (size > data.index(b"\n"))
