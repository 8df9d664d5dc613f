"""Addresses and options become the right task."""

import shlex
import tarfile
import tomllib
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.commands.cli.app import run_command
from node.spec.addresses import InvalidAddress, build_sink, build_source
from node.spec.toml import format_task_file
from tests.docs.blocks import DOCS, read_commands


@pytest.mark.parametrize(
    ("address", "table"),
    [
        ("a/b.CSV.gz", {"plugin": "csv", "path": "a/b.CSV.gz"}),
        ("b.tsv", {"plugin": "csv", "path": "b.tsv", "delimiter": "\t"}),
        ("a.XLSB", {"plugin": "excel", "path": "a.XLSB"}),
        ("a.avro.tar.zst", {"plugin": "avro", "path": "a.avro.tar.zst"}),
        ("a.xml.zst", {"plugin": "xml", "path": "a.xml.zst"}),
        ("shop.db", {"plugin": "sql", "path": "shop.db"}),
        ("sqlite:////srv/shop", {"plugin": "sql", "path": "/srv/shop"}),
        ("s3://b/*.parquet", {"plugin": "parquet", "path": "s3://b/*.parquet"}),
        ("https://x.org/a.csv?v=1.2", {"plugin": "csv", "path": "https://x.org/a.csv?v=1.2"}),
        ("https://x.org", {"plugin": "http", "url": "https://x.org"}),
        ("https://x.org/items.json", {"plugin": "http", "url": "https://x.org/items.json"}),
        ("mongodb+srv://x.org/a.csv", {"plugin": "mongodb", "url": "mongodb+srv://x.org/a.csv"}),
    ],
)
def test_the_scheme_or_the_suffix_chooses_the_source(address: str, table: dict[str, Any]) -> None:
    assert build_source(address) == table


@pytest.mark.parametrize(("address", "file_format"), [("a.xlsx", ""), ("a.gz", ""), ("a.csv", "jsonl"), ("x://y", "")])
def test_an_unclear_sink_is_refused(address: str, file_format: str) -> None:
    with pytest.raises(InvalidAddress):
        build_sink(address, file_format)


VALUES = st.recursive(
    st.text() | st.booleans() | st.integers(-(2**63), 2**63 - 1) | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=6,
)


@pytest.mark.costly
@given(st.dictionaries(st.text(), VALUES, max_size=4))
def test_a_task_file_holds_any_value(task: dict[str, Any]) -> None:
    assert tomllib.loads(format_task_file(task)) == task


@pytest.mark.parametrize("line", read_commands(DOCS / "standalone" / "copy.md"))
def test_each_example_of_the_documentation_is_a_valid_task(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Standard input and output are replaced by files, so that the task can be saved."""
    monkeypatch.setattr("os.environ", {"HOME": str(Path.home())})
    monkeypatch.setattr("node.base.tuning.tune_interpreter", lambda: None)
    monkeypatch.setattr("node.commands.copy.saving.list_private_addresses", lambda _: [])
    Path("exports").mkdir()
    for name in ("sales.csv", "customers.csv", "exports/1.csv.gz", "stream.jsonl"):
        Path(name).touch()
    (command,) = (part for part in line.split("|") if "collect copy" in part)
    words = ["stream.jsonl" if word == "-" else word for word in shlex.split(command)[1:]]
    if words[1].endswith(".toml"):  # test_files.py runs one
        return
    assert run_command([*words, *([] if "--save" in words else ["--save", "shop.toml"])]) == 0
    assert tomllib.loads(Path("shop.toml").read_text())["source"]


@pytest.mark.parametrize(
    ("line", "sheet"), [("a.xlsx lake/", None), ("a.xlsx b.csv", ""), ("a.tgz b.db --table Orders", "Orders")]
)
def test_the_sink_decides_between_one_sheet_and_all(
    line: str, sheet: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.environ", {"HOME": str(Path.home())})
    monkeypatch.setattr("node.base.tuning.tune_interpreter", lambda: None)
    Path("a.xlsx").write_bytes(b"PK\x03\x04")
    with tarfile.open("a.tgz", "w:gz") as archive:
        archive.add("a.xlsx")
    assert run_command(["copy", *line.split(), "--save", "t.toml"]) == 0
    source = tomllib.loads(Path("t.toml").read_text())["source"]
    assert (source["plugin"], source.get("sheet")) == ("excel", sheet)


@pytest.mark.parametrize("path", ["items?api_key", "items.csv?X-Amz-Signature"])
def test_a_saved_task_has_no_credentials(
    path: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("os.environ", {"HOME": str(Path.home()), "PGPASSWORD": "hidden-1"})
    monkeypatch.setattr("node.base.tuning.tune_interpreter", lambda: None)
    source, header = f"https://127.0.0.1/{path}=hidden-2&size=5", "source.headers.Authorization=hidden-3"
    assert run_command(["copy", source, "postgresql://me@127.0.0.1/dwh", "--set", header, "--save", "t.toml"]) == 0
    advice = capsys.readouterr().err
    assert "hidden" not in Path("t.toml").read_text() + advice
    assert advice.count("collect secrets set") == 3
    assert advice.count("the whole value of the Authorization header") == 1
    assert 'allow = ["127.0.0.1"]' in advice


def test_a_saved_function_may_be_sent_or_listed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("node.base.tuning.tune_interpreter", lambda: None)
    Path("rows.csv").write_text("n\n1\n")
    Path("clean.py").write_text("def clean(row):\n    return row\n")
    assert run_command(["copy", "rows.csv", "rows.jsonl", "--transform", "clean.py:clean", "--save", "t.toml"]) == 0
    advice = capsys.readouterr().err
    assert '[exec] functions = ["clean.py:clean"]' in advice
    assert "--accept-code" in advice


def test_credentials_with_similar_names_get_a_secret_each(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.environ", {"HOME": str(Path.home())})
    monkeypatch.setattr("node.base.tuning.tune_interpreter", lambda: None)
    source = "https://127.0.0.1/items?api_key=1&api-key=2&API_KEY=3"
    assert run_command(["copy", source, "items.jsonl", "--save", "t.toml"]) == 0
    parameters = tomllib.loads(Path("t.toml").read_text())["source"]["params"]
    assert len({parameter["secret"] for parameter in parameters.values()}) == 3


def test_the_table_of_a_file_may_name_a_schema(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("os.environ", {"HOME": str(Path.home())})
    monkeypatch.setattr("node.base.tuning.tune_interpreter", lambda: None)
    Path("a.csv").touch()
    command = ["copy", "a.csv", "postgresql://me@127.0.0.1/dwh", "--table", "staging.sales", "--save", "t.toml"]
    assert run_command([*command, "--set", "schedule=every 1h"]) == 0
    sink = tomllib.loads(Path("t.toml").read_text())["sink"]
    assert (sink["schema"], sink["table"]) == ("staging", "sales")
    advice = capsys.readouterr().err
    assert "collect run t --wait" in advice
    assert "collect connections add NAME URL" in advice
    assert "To run it regularly" not in advice


@pytest.mark.costly
@pytest.mark.parametrize("more", [[], ["--set", "sink.mode=append"]])
def test_a_database_may_get_a_history(more: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.environ", {"HOME": str(Path.home())})
    monkeypatch.setattr("node.base.tuning.tune_interpreter", lambda: None)
    addresses = ["postgresql://me@127.0.0.1/shop", "clickhouse://127.0.0.1/olap"]
    assert run_command(["copy", *addresses, "--follow", *more, "--save", "t.toml"]) == 0
    assert "on_delete" not in tomllib.loads(Path("t.toml").read_text())["sink"]
    assert run_command(["copy", *addresses, "--follow", "--set", "sink.on_delete=keep", "--save", "kept.toml"]) == 2


@pytest.mark.parametrize(
    "more",
    [
        ['transform=[{plugin = "fields"}]'],
        ['transform=[{plugin = "fields"}]', "--transform", "clean.py:clean"],
        ['source.types={id = "text"}'],
    ],
)
def test_toml_in_a_setting_is_refused_with_an_example_that_works(
    more: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("os.environ", {"HOME": str(Path.home())})
    monkeypatch.setattr("node.base.tuning.tune_interpreter", lambda: None)
    Path("a.csv").touch()
    command = ["copy", "a.csv", "b.jsonl", "--save", "t.toml"]
    assert run_command([*command, "--set", *more]) == 2
    _, example = capsys.readouterr().err.split("write it as JSON, such as ")
    assert run_command([*command, *shlex.split(example.splitlines()[0])]) == 0


@pytest.mark.parametrize("setting", ['source.auth={type="bearer",token="canary"}', "source.headers=X-Key: canary"])
def test_a_malformed_table_is_not_repeated(
    setting: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("os.environ", {"HOME": str(Path.home())})
    monkeypatch.setattr("node.base.tuning.tune_interpreter", lambda: None)
    assert run_command(["copy", "http://127.0.0.1:1/a", "b.jsonl", "--save", "t.toml", "--set", setting]) == 2
    error = capsys.readouterr().err
    assert "write it as JSON" in error
    assert "canary" not in error
