"""Finds the command in the arguments of `collect`, runs it, and turns a failure into text and an exit code.

The docstring of a command is its `--help` text. A command returns its exit code, or nothing if it has succeeded.
"""

import difflib
import json
import pkgutil
import sys
import threading
from collections.abc import Sequence
from typing import TYPE_CHECKING

from collect_node.client.errors import InvalidInput
from collect_node.platform.processes import stop_with_input
from collect_node.schema.copy import ARGUMENTS_FROM_STDIN, STOP_TIMEOUT
from node.commands.cli.commands import COMMANDS, OVERVIEW, SUMMARIES
from node.commands.terminal.failures import OK, USAGE, CommandError, UsageError

if TYPE_CHECKING:
    from cyclopts import App

HEADER = """\
Usage: collect COMMAND [OPTIONS]

Copy data from databases, APIs and files, once or on a schedule. For example:

    collect copy postgresql://me@localhost/shop lake/
    collect submit weather.toml --wait"""
FOOTER = "`collect COMMAND --help` explains a command. `collect --version` prints the\nversion."
EXIT_CODES = "Exit codes: 0 done, 1 failed, 2 wrong usage, 3 partly done, 4 no node answers."

NAMES = dict.fromkeys(
    " ".join(words[:length]) for words in map(str.split, COMMANDS) for length in range(1, len(words) + 1)
)
"""All commands and groups of commands, each group before its commands."""
COMMANDS_WITHOUT_BATCH = ("show", "why", "task errors", "task wait", "task watch")
"""Commands for which users guess the option --batch, although `collect task batch` does their work for a batch."""


def build_app(argv: Sequence[str]) -> "App":
    """Build the command that `argv` starts with, and its subcommands. If `argv` is empty, build all commands.

    Only the modules of these commands are imported, which keeps the start quick.
    """
    from cyclopts import App

    wanted = _find_command(argv)
    apps = {"": App(name="collect", version=_get_version, exit_on_error=False, help_epilogue=EXIT_CODES)}
    for position, name in enumerate(NAMES):
        is_wanted = not wanted or f"{name} ".startswith(f"{wanted} ")
        if is_wanted or wanted.startswith(f"{name} "):
            parent, _, word = name.rpartition(" ")
            apps[name] = App(name=word, help=None if name in COMMANDS else SUMMARIES[name], sort_key=position)
            if is_wanted and name in COMMANDS:
                apps[name].default(pkgutil.resolve_name(f"node.commands.cli.{COMMANDS[name]}"))
            apps[parent].command(apps[name])
    return apps[""]


def run_command(argv: Sequence[str] | None = None) -> int:
    """Run the command in `argv` (default: the process's arguments) and return its exit code."""
    try:
        words = normalize_arguments(_read_arguments() if argv is None else argv)
        if not words or words[0] in ("-h", "--help"):
            print(format_overview())
            return OK
        if _is_plain_copy(words):
            return int(pkgutil.resolve_name("node.commands.cli.copy.summary:run_plain_copy")(*words[1:]))
        return _parse_and_run(words)
    except InvalidInput as error:
        print(error, file=sys.stderr)
        return USAGE
    except CommandError as failure:
        print(failure, file=sys.stderr)
        return failure.code
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        sys.stderr.close()
        return OK


def _is_plain_copy(words: Sequence[str]) -> bool:
    """Check for `copy SOURCE SINK` without options. Loading the parser would take a tenth of a small copy's time."""
    has_only_addresses = all(word and not word.startswith("-") for word in words)
    return len(words) == 3 and words[0] == "copy" and has_only_addresses


def _parse_and_run(words: Sequence[str]) -> int:
    from cyclopts import CycloptsError

    completing = words[0] == "__complete"  # the completion script asks for the candidates for the last word
    if not completing:
        _check_command(words)
    try:
        code = build_app(words[1:-1] if completing else words)(words, result_action="return_value")
    except CycloptsError:
        has_batch_option = any(word.partition("=")[0] == "--batch" for word in words)
        if has_batch_option and _find_command(words) in COMMANDS_WITHOUT_BATCH:
            print("`collect task batch NAME` shows a batch, and with --wait follows it", file=sys.stderr)
        return USAGE
    return code if isinstance(code, int) else OK


def _read_arguments() -> list[str]:
    """Return the arguments of the process, or those that `collect_node.copy` sends to keep them from other users."""
    if sys.argv[1:] != [ARGUMENTS_FROM_STDIN]:
        return sys.argv[1:]

    words: list[str] = json.loads(sys.stdin.buffer.readline() or "[]")
    # The caller, which would kill a copy that hangs, is gone when the input closes.
    threading.Thread(target=stop_with_input, args=[STOP_TIMEOUT], daemon=True).start()
    return words


def format_overview() -> str:
    """Format the text of `collect --help`."""
    sections = [
        "\n".join([f"{title}:", *(f"  {name:<12} {text}" for name, text in commands.items() if name in NAMES)])
        for title, commands in OVERVIEW.items()
    ]
    return "\n\n".join([HEADER, *sections, FOOTER, EXIT_CODES])


def normalize_arguments(argv: Sequence[str]) -> list[str]:
    """Put the command first: `--url URL task pause x` becomes `task pause --url URL x`."""
    if argv and argv[0] == "help":
        return normalize_arguments(["--help", *argv[1:]])
    starts = range(len(argv)) if argv and argv[0].startswith("-") else [0]
    for start in starts:
        if name := _find_command(argv[start:]):
            return [*name.split(), *argv[:start], *argv[start + len(name.split()) :]]
    return list(argv)


def _find_command(argv: Sequence[str]) -> str:
    """Return the longest name of a command or group that `argv` starts with, or "" if there is none."""
    names = [name for name in NAMES if name.split() == list(argv[: name.count(" ") + 1])]
    return max(names, key=len, default="")


def _check_command(words: Sequence[str]) -> None:
    """Raise UsageError, with the most similar commands, if a word stands where a command must and is none."""
    group = _find_command(words).split()
    word = next(iter(words[len(group) :]), "-")  # without a further word, act as if an option followed
    siblings = [name for name in NAMES if name.split()[:-1] == group]
    if word.startswith("-") or not siblings:
        return

    # Look first for this very word in another group, then for a similar one in this group, then in all groups.
    lines = [f"unknown command {' '.join([*group, word])!r}"]
    for names in ([name for name in NAMES if name.split()[-1] == word], siblings, NAMES):
        if close := difflib.get_close_matches(word, {name.split()[-1] for name in names}, n=1, cutoff=0.65):
            spellings = [f"`collect {name}`" for name in sorted(names, key=len) if name.split()[-1] == close[0]]
            lines.append(f"did you mean {' or '.join(spellings[:3])}?")
            break
    raise UsageError("\n  ".join([*lines, f"`{' '.join(['collect', *group])} --help` lists the commands"]))


def _get_version() -> str:
    from importlib.metadata import version

    return version("collect-node")
