"""The overview of the commands, their spellings of version 1.0, and suggestions for mistyped ones."""

import json
import pkgutil
from pathlib import Path

import pytest

from node.cli.app import NAMES, build_app, normalize_arguments, run_command
from node.cli.commands import OVERVIEW
from tests.spellings import list_outdated_files, update_spellings

Capture = pytest.CaptureFixture[str]
RELEASED: dict[str, str] = json.loads(Path(__file__).with_name("commands_of_1.0.json").read_text())


@pytest.mark.parametrize("name", RELEASED)
def test_a_command_of_version_1_0_runs_the_same_function(name: str) -> None:
    for argv in ([*name.split(), "--url", "x"], ["--url", "x", *name.split()]):
        words = normalize_arguments(argv)
        _, apps, rest = build_app(words).parse_commands(words)
        assert apps[-1].default_command is pkgutil.resolve_name(f"node.cli.{RELEASED[name]}")
        assert rest == ["--url", "x"]


def test_help_lists_every_top_level_command_and_the_first_group_fits_one_screen(capsys: Capture) -> None:
    assert run_command(["--help"]) == 0
    lines = capsys.readouterr().out.splitlines()
    listed = [line.split()[0] for line in lines if line.startswith("  ") and line[2] != " "]
    assert sorted(listed) == sorted(name for name in NAMES if " " not in name)
    assert len(listed) <= 28
    assert max(map(len, lines)) < 80
    assert lines.index(f"{list(OVERVIEW)[1]}:") <= 24


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("sumbit", "submit"), ("pasue", "task pause"), ("cluster verfy", "cluster verify"), ("task list", "list")],
)
def test_a_mistyped_command_gets_a_suggestion(typed: str, meant: str, capsys: Capture) -> None:
    assert run_command(typed.split()) == 2
    assert f"did you mean `collect {meant}`" in capsys.readouterr().err


def test_docs_and_messages_use_the_current_spellings() -> None:
    assert update_spellings("`collect verify`, `collect\n  wait x`") == (
        "`collect cluster verify`, `collect\n  task wait x`"
    )
    assert not list_outdated_files(), "run `python -m tests.spellings`"
