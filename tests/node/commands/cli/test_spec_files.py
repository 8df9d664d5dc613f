"""Task files and standard input."""

import io
from pathlib import Path

import pytest

from collect_node.client.task_files import load_tasks
from node.commands.terminal.failures import USAGE, CommandError
from node.commands.terminal.spec_files import read_specs


@pytest.mark.parametrize(
    "text",
    ['{"source": {"plugin": "csv"}}', '[source]\nplugin = "csv"\n', "source:\n  plugin: csv\n"],
)
def test_standard_input_may_be_json_toml_or_yaml(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO(text))
    assert read_specs("-") == [("-", {"source": {"plugin": "csv"}})]


@pytest.mark.parametrize(("name", "text"), [("a.json", '{"name": "a\ufeff"}'), ("a.toml", 'name = "a\ufeff"')])
def test_a_byte_order_mark_is_ignored(name: str, text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / name
    file.write_text(text, encoding="utf-8-sig")
    monkeypatch.setattr("sys.stdin", io.StringIO(f"\ufeff{text}"))
    assert read_specs("-")[0][1] == read_specs(str(file))[0][1] == load_tasks(file)[0] == {"name": "a\ufeff"}


def test_several_documents_are_labelled(tmp_path: Path) -> None:
    file = tmp_path / "tasks.yaml"
    file.write_text("name: a\n---\nname: b\n")
    assert read_specs(str(file)) == [(f"{file}[0]", {"name": "a"}), (f"{file}[1]", {"name": "b"})]


@pytest.mark.parametrize(
    ("text", "part"),
    [("- 1\n", "is a table"), ("[]", "is a table"), ("a: [", "not valid YAML"), ("{", "not valid JSON")],
)
def test_invalid_input_is_a_usage_error(text: str, part: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO(text))
    with pytest.raises(CommandError, match=part) as caught:
        read_specs("-")
    assert caught.value.code == USAGE


def test_the_expansion_of_yaml_aliases_is_limited(tmp_path: Path) -> None:
    file = tmp_path / "task.yaml"
    lines = ["a0: &a0 [1, 1, 1, 1, 1, 1, 1, 1]"]
    lines += [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 8)}]" for n in range(1, 12)]
    file.write_text("\n".join(lines))
    with pytest.raises(CommandError, match="more than 65,536 values") as caught:
        read_specs(str(file))
    assert caught.value.code == USAGE


def test_toml_dates_become_iso_strings(tmp_path: Path) -> None:
    file = tmp_path / "task.toml"
    file.write_text("a = 2026-01-01T02:00:00+02:00\nb = [2026-01-01]\n")
    assert read_specs(str(file)) == [(str(file), {"a": "2026-01-01T00:00:00Z", "b": ["2026-01-01"]})]


def test_an_unreadable_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(CommandError, match=r"absent\.toml"):
        read_specs(str(tmp_path / "absent.toml"))
