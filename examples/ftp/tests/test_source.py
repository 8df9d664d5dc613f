"""The source keeps the contract of a node, and loses no row when the files on the server change."""

import asyncio
import os
import socket
from pathlib import Path

import pytest
from collect_ftp.server import FtpOptions
from collect_ftp.source import FtpSource
from msgspec.structs import replace

from collect_node.plugin import CollectContext, CollectError, CollectRequest, Permanent, Retryable
from collect_node.plugin.testing import check_failure, check_source, make_context

REQUEST = CollectRequest(task="task", run="run", mode="incremental")


def upload(file: Path, text: str, modified: int = 1_700_000_000) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(text.encode())
    os.utime(file, (modified, modified))


def open_source(options: FtpOptions, warnings: list[str]) -> FtpSource:
    """Return a source whose plain methods a test can call directly, and which adds its warnings to the list."""
    source = FtpSource()
    asyncio.run(source.initialize(replace(make_context(options), warn=warnings.append)))
    return source


def find_error(options: FtpOptions) -> CollectError:
    return asyncio.run(check_failure(FtpSource, options, request=REQUEST))


def test_each_shard_resumes_after_each_batch(options: FtpOptions, tmp_path: Path) -> None:
    upload(tmp_path / "a.csv", "id\n1\n\n2")
    upload(tmp_path / "empty.csv", "")
    upload(tmp_path / "same.csv", "id\n1\n\n2")
    upload(tmp_path / "a.csv.part", "id\n3\n")
    upload(tmp_path / "Köln" / "五月; 2024" / " ü.CSV", '\ufeffid,name\r\n4,"Zoë,\r\n""Z"""\r\n')
    expected = [{"_file": file, "_row": row, "id": str(row)} for file in ("/a.csv", "/same.csv") for row in (1, 2)]
    expected.append({"_file": "/Köln/五月; 2024/ ü.CSV", "_row": 1, "id": "4", "name": 'Zoë,\r\n"Z"'})
    asyncio.run(check_source(FtpSource, options, request=REQUEST, expected=expected))


def test_a_later_run_plans_only_new_and_changed_files(options: FtpOptions, tmp_path: Path) -> None:
    for name in ("north/kept.csv", "north/changed.csv", "west/kept.csv"):
        upload(tmp_path / name, "id\n1\n")
    warnings: list[str] = []
    source = open_source(options, warnings)
    assert len(source.plan(REQUEST)) == 2

    upload(tmp_path / "north/changed.csv", "id\n1\n2\n")
    upload(tmp_path / "south/equal-time.csv", "id\n1\n")
    upload(tmp_path / "south/older.csv", "id\n1\n", modified=1_000_000_000)
    shards = source.plan(replace(REQUEST, source_state=source.source_state))
    assert [shard.end for shard in shards] == [["/north/changed.csv"], ["/south/equal-time.csv", "/south/older.csv"]]
    assert warnings == ["/north/changed.csv has changed and is read again from its start, so rows may be stored twice"]


def test_a_young_file_is_left_for_a_later_run(options: FtpOptions, tmp_path: Path) -> None:
    (tmp_path / "young.csv").write_text("id\n1\n")
    upload(tmp_path / "future.csv", "id\n1\n", modified=4_000_000_000)
    source = open_source(replace(options, min_age=3600), [])
    assert [shard.end for shard in source.plan(REQUEST)] == [["/future.csv"]]
    assert list(source.source_state) == ["/future.csv"]


def test_a_file_that_changes_during_an_interruption_is_read_again(options: FtpOptions, tmp_path: Path) -> None:
    upload(tmp_path / "a.csv", "id\n1\n2\n")
    warnings: list[str] = []
    source = open_source(options, warnings)
    [shard] = source.plan(REQUEST)
    context = CollectContext(request=REQUEST, shard=shard, batch_records=1)
    first, _ = source.collect(context)

    upload(tmp_path / "a.csv", "id\n3\n4\n")
    rest = source.collect(replace(context, resume=first.end))
    assert [record["id"] for batch in rest for record in batch.records] == ["3", "4"]
    assert len(warnings) == 1


def test_a_row_that_does_not_fit_the_header_is_rejected(options: FtpOptions, tmp_path: Path) -> None:
    upload(tmp_path / "a.csv", "id,name\n1\n2,Ada\n3,Bo,extra\n")
    source = open_source(options, [])
    [batch] = source.collect(CollectContext(request=REQUEST, shard=source.plan(REQUEST)[0]))
    assert batch.records == [{"_file": "/a.csv", "_row": 2, "id": "2", "name": "Ada"}]
    assert [row.raw for row in batch.rejected] == [["/a.csv", 1, "1"], ["/a.csv", 3, "3", "Bo", "extra"]]


@pytest.mark.parametrize("content", [b"name\nZo\xeb\n", b"name\nZo\xc3", b'name\n"Ada\n', b"id,id\n1,2\n"])
def test_a_malformed_file_is_named(options: FtpOptions, tmp_path: Path, content: bytes) -> None:
    (tmp_path / "a.csv").write_bytes(content)
    error = find_error(options)
    assert isinstance(error, Permanent)
    assert "/a.csv" in error.message


def test_a_file_that_is_deleted_during_a_run_is_named(options: FtpOptions, tmp_path: Path) -> None:
    upload(tmp_path / "a.csv", "id\n1\n")
    source = open_source(options, [])
    [shard] = source.plan(REQUEST)
    (tmp_path / "a.csv").unlink()
    with pytest.raises(Permanent, match=r"cannot read /a\.csv"):
        list(source.collect(CollectContext(request=REQUEST, shard=shard)))


def test_a_wrong_password_is_permanent(options: FtpOptions) -> None:
    error = find_error(replace(options, password="wrong"))
    assert isinstance(error, Permanent)
    assert "collect secrets set" in error.remedy


def test_a_missing_folder_is_permanent(options: FtpOptions) -> None:
    error = find_error(replace(options, folder="/missing"))
    assert isinstance(error, Permanent)
    assert "/missing" in error.message


@pytest.mark.parametrize("is_listening", [False, True], ids=["refused", "silent"])
def test_an_unreachable_server_is_retried(options: FtpOptions, *, is_listening: bool) -> None:
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if is_listening:
            server.listen()
        error = find_error(replace(options, port=server.getsockname()[1], timeout=0.1))
    assert isinstance(error, Retryable)
    assert error.code == "unreachable"
