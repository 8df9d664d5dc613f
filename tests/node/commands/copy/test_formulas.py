"""Copies of texts that a spreadsheet would run."""

import gzip
import json
import subprocess
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import COMMAND, run_copy
from tests.node.commands.copy.sqlite_files import query_sqlite

pytestmark = pytest.mark.slow

NOTES = ["=A1", "'=A2", "+SUM(A1)", "-5", "@ada"]
EXACT = "id,=note\n0,=A1\n1,'=A2\n2,+SUM(A1)\n3,-5\n4,@ada\n"
ESCAPED = "id,'=note\n0,'=A1\n1,'=A2\n2,'+SUM(A1)\n3,-5\n4,@ada\n"


@pytest.fixture(autouse=True)
def _sources(_home: None) -> None:
    Path("in.csv").write_text(EXACT)
    Path("in.jsonl").write_text("".join(json.dumps({"id": n, "=note": note}) + "\n" for n, note in enumerate(NOTES)))


def copy(*arguments: str) -> subprocess.CompletedProcess[str]:
    done = run_copy(*arguments)
    assert done.returncode == 0, done.stderr
    return done


def run_diff(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*COMMAND[:-1], "diff", *arguments], capture_output=True, text=True, check=False)


@pytest.mark.parametrize("source", ["in.csv", "in.jsonl"])
def test_a_single_file_is_escaped_and_equals_its_source(source: str) -> None:
    done = copy(source, "out.csv")
    assert Path("out.csv").read_text() == ESCAPED
    assert "2 values changed in =note: a text that a spreadsheet would run" in done.stderr
    assert "1 value changed in the header: " in done.stderr

    compared = run_diff(source, "out.csv")
    assert compared.returncode == 0, compared.stdout + compared.stderr
    Path("out.csv").write_text(ESCAPED.replace("-5", "'-5"))
    assert run_diff(source, "out.csv").returncode == 1


def test_the_option_makes_an_earlier_file_exact() -> None:
    copy("in.csv", "out.csv")
    done = copy("in.csv", "out.csv", "--set", "sink.exact=true")
    assert Path("out.csv").read_text() == EXACT
    assert "apostrophe" not in done.stdout + done.stderr
    assert run_diff("in.csv", "out.csv", "--set", "sink.exact=true").returncode == 0


def test_rows_for_programs_are_exact_and_not_counted() -> None:
    printed = copy("in.csv", "-", "--format", "csv")
    assert printed.stdout == EXACT
    packed = copy("in.csv", "out.csv.gz")
    assert gzip.decompress(Path("out.csv.gz").read_bytes()).decode() == EXACT
    assert "apostrophe" not in printed.stderr + packed.stdout + packed.stderr
    assert run_diff("in.csv", "out.csv.gz").returncode == 0


def test_an_incremental_copy_keeps_its_rows_when_the_option_changes() -> None:
    copy("in.csv", "in.db", "--sink-table", "notes")
    arguments = ("in.db", "out.csv", "--table", "notes", "--incremental", "id", "--write-mode", "append")
    copy(*arguments)
    query_sqlite("in.db", "INSERT INTO notes VALUES (5, '=A5')")
    copy(*arguments)
    assert Path("out.csv").read_text() == ESCAPED + "5,'=A5\n"

    query_sqlite("in.db", "DELETE FROM notes WHERE id = 0")
    copy(*arguments, "--set", "sink.exact=true")
    assert Path("out.csv").read_text() == EXACT + "5,=A5\n"
