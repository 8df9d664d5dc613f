"""The overview of the commands, and suggestions for mistyped ones."""

import pytest

from node.commands.cli.app import NAMES, normalize_arguments, run_command
from node.commands.cli.commands import OVERVIEW

Capture = pytest.CaptureFixture[str]


def test_options_may_come_before_the_command() -> None:
    assert normalize_arguments(["--url", "x", "task", "pause", "a"]) == ["task", "pause", "--url", "x", "a"]


def test_help_lists_every_top_level_command_and_the_first_group_fits_one_screen(capsys: Capture) -> None:
    assert run_command(["--help"]) == 0
    lines = capsys.readouterr().out.splitlines()
    listed = [line.split()[0] for line in lines if line.startswith("  ") and line[2] != " "]
    assert sorted(listed) == sorted(name for name in NAMES if " " not in name)
    assert len(listed) <= 29
    assert max(map(len, lines)) < 80
    assert lines.index(f"{list(OVERVIEW)[1]}:") <= 24


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("sumbit", "submit"),
        ("pause", "task pause"),
        ("pasue", "task pause"),
        ("cluster verfy", "cluster verify"),
        ("task list", "list"),
    ],
)
def test_a_mistyped_command_gets_a_suggestion(typed: str, meant: str, capsys: Capture) -> None:
    assert run_command(typed.split()) == 2
    assert f"did you mean `collect {meant}`" in capsys.readouterr().err
