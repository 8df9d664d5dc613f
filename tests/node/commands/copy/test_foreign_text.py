"""File names and responses that are not UTF-8, and names that are wider than their length."""

import os
import tarfile
import threading
import zipfile
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from node.commands.terminal.output import format_pairs, format_table
from tests.node.commands.copy.conftest import read_result, run_copy
from tests.node.commands.copy.sqlite_files import query_sqlite

NAMES = [os.fsdecode(name.encode("gbk")) for name in ("订单.csv", "客户.csv")]


@pytest.mark.costly
@pytest.mark.parametrize("source", ["in/*.csv", "in.tar", "in.zip"])
def test_files_with_names_in_gbk_are_read_once(source: str) -> None:
    Path("in").mkdir()
    for number, name in enumerate(NAMES):
        Path("in", name).write_text(f"id\n{number}\n")
    with tarfile.open("in.tar", "w") as tar:
        tar.add("in")
    with zipfile.ZipFile("in.zip", "w") as archive:
        for number, name in enumerate(NAMES):
            archive.write(Path("in", name), f"###{number}.csv")
    content = Path("in.zip").read_bytes()
    for number, name in enumerate(NAMES):
        content = content.replace(b"###%d.csv" % number, os.fsencode(name))
    Path("in.zip").write_bytes(content)

    options = ("--source-format", "csv", "--set", "mode=incremental", "--set", "source.file_field=file")
    for _ in range(2):
        read_result(source, "out.db", "--sink-table", "t", "--write-mode", "append", *options)
        assert query_sqlite(Path("out.db"), "SELECT count(*), count(DISTINCT file) FROM t") == [(2, 2)]


@pytest.mark.costly
def test_a_path_in_gbk_is_refused_with_a_remedy() -> None:
    Path(NAMES[0]).write_text("id\n1\n")
    assert "wildcard" in run_copy(NAMES[0], "out.db").stderr


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write('[{"name": "本市今年第一季度"}]'.encode("gbk"))


@pytest.mark.costly
def test_only_the_first_copy_names_a_guess() -> None:
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/t"
        counts = [len(read_result(url, sink).warnings) for sink in ("a.db", "a.db", "b.db")]
        server.shutdown()
    assert counts == [1, 0, 1]
    assert query_sqlite(Path("a.db"), "SELECT name FROM t") == [("本市今年第一季度",)]


def test_tables_align_wide_characters() -> None:
    table = format_table([{"name": "订单表", "state": "x"}, {"name": "abc", "state": "y"}])
    assert table.splitlines() == ["NAME    STATE", "订单表  x", "abc     y"]
    assert format_pairs({"订单": "x", "a": "y"}).splitlines() == ["订单  x", "a     y"]
