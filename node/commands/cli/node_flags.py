"""The flags of `collect-node`, including those that exit without starting a node: `--init`, `--check` and others."""

import argparse
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from collect_node.platform.files import open_descriptor, path_exists
from node.config.config import KEYS, ConfigError, load_config, read_example_config

JOIN_VARIABLE = "COLLECT_JOIN"
UPSTREAM_VARIABLE = "COLLECT_UPSTREAM__TOKEN"


class NodeFlags(msgspec.Struct, frozen=True, kw_only=True):
    """The parsed flags. `settings`: "section.key" -> value, for `node.config.config.load_config`.

    `init`, `check`, `verify`, `new_key` and `found_mesh`: call `run_setup` and exit instead of starting a node.
    """

    config: Path | None = None
    settings: dict[str, Any] = {}
    join: str | None = None
    join_file: Path | None = None
    init: bool = False
    check: bool = False
    verify: bool = False
    new_key: Path | None = None
    found_mesh: bool = False
    salvage: bool = False


def parse_flags(argv: Sequence[str]) -> NodeFlags:
    """Parse `argv`, without the program's name. Exits with 0 for --help and --version, with 2 for wrong usage."""
    arguments = vars(build_parser().parse_args(argv))
    settings = {key: value for key, value in arguments.items() if key in KEYS and value is not None}
    others = {name: value for name, value in arguments.items() if name not in KEYS}
    return NodeFlags(settings=settings, **others)


def read_join_token(flags: NodeFlags, environ: Mapping[str, str]) -> str | None:
    """Return the token with which this node joins, from `--join`, `--join-file` or the environment. Raises OSError."""
    if flags.join is not None:
        return flags.join
    if flags.join_file is None:
        return environ.get(JOIN_VARIABLE)
    if str(flags.join_file) == "-":
        return sys.stdin.readline().strip()
    return flags.join_file.read_text("utf-8-sig", errors="replace").strip()


def strip_join_token(command: Sequence[str]) -> list[str]:
    """Remove `--join TOKEN` and `--upstream TOKEN` from a command line, which all users of the host can see."""
    words = [word for word in command if not word.startswith(("--join=", "--upstream="))]
    while flag := next((word for word in words if word in ("--join", "--upstream")), None):
        index = words.index(flag)
        del words[index : index + 2]
    return words


def run_setup(flags: NodeFlags, environ: Mapping[str, str]) -> int:
    """Carry out a flag that starts no node, such as `--check`. Print every error, and return the exit code."""
    if flags.init:
        path = flags.config or Path("node.toml")
        return _write_new_file(
            path, read_example_config(), f"edit it, then check it with: collect-node --config {path} --check"
        )
    if flags.new_key:
        return _write_new_key(flags.new_key)

    try:
        config = load_config(flags.config, environ, flags.settings)
    except ConfigError as error:
        print(error, _format_mistake_count(len(error.items)), sep="\n")
        return 1
    if flags.verify:
        return _verify_data_dir(config.node.data_dir)
    if flags.found_mesh:
        return _appoint_founder(config.node.data_dir)

    from node.startup.check import find_startup_problems

    problems = find_startup_problems(config, read_join_token(flags, environ))
    verdict = _format_mistake_count(len(problems)) if problems else "ok"
    print(*problems, f"{config.source or 'configuration (no file)'}: {verdict}", sep="\n")
    return 1 if problems else 0


def _write_new_key(path: Path) -> int:
    from node.mesh.membership.founding import mark_new_key
    from node.security.keys import generate_cluster_key

    key = generate_cluster_key()
    next_step = (
        f"start the first node on this host with: collect-node --key-file {path}\n"
        "then copy the key to the other hosts, and start them with the same command\n"
        "nodes on one LAN find each other; on other networks, add --seed with the address of this host"
    )
    if status := _write_new_file(path, key.to_text() + "\n", next_step, mode=0o600):
        return status
    try:
        mark_new_key(path, key)
    except OSError as error:
        print(f"the key cannot be marked as new: {error.strerror}; a lone node then needs --found-mesh")
    return 0


def _appoint_founder(data: Path) -> int:
    """Let the node of this data directory found its mesh at its next start."""
    from node.mesh.membership.founding import FoundingReason, has_met_members, write_founder_mark
    from node.security.keys import CLUSTER_KEY_FILE
    from node.security.roster import BadRoster

    try:
        if not path_exists(data / CLUSTER_KEY_FILE):
            print(f"no node has started in {data}: give the node's --data-dir or --config, or start it once first")
            return 1
        if has_met_members(data):
            print(f"the node in {data} has met other nodes, so its mesh exists; `collect cluster` says what it lacks")
            return 1
        write_founder_mark(data, FoundingReason.OPERATOR)
    except (OSError, BadRoster) as error:
        print(f"{data} cannot be changed: {error}")
        return 1
    print(f"the node in {data} founds its mesh at its next start; restart it without --found-mesh")
    return 0


def _verify_data_dir(data: Path) -> int:
    from state.storage.check import describe_damage
    from state.storage.log import UnreadableStorage

    try:
        damage = list(describe_damage(data / "log", data / "archive.sqlite"))
    except (OSError, UnreadableStorage) as error:
        print(f"{data} cannot be checked: {error}")
        return 1
    print(*damage, "`collect-node --salvage` starts with the intact parts" if damage else f"{data}: ok", sep="\n")
    return 1 if damage else 0


def _format_mistake_count(mistakes: int) -> str:
    return f"{mistakes} mistake{'s' if mistakes > 1 else ''}"


def _write_new_file(path: Path, text: str, next_step: str, *, mode: int = 0o666) -> int:
    try:
        with open(path, "x", encoding="utf-8", opener=lambda name, flags: open_descriptor(name, flags, mode)) as file:
            file.write(text)
    except FileExistsError:
        print(f"{path} exists and was left alone; choose another name")
        return 1
    except OSError as error:
        print(f"{path} cannot be written: {error.strerror}")
        return 1
    print(f"wrote {path}; {next_step}")
    return 0


class _VersionAction(argparse.Action):
    """Looks up the version only when asked: the lookup takes longer than the rest of the startup."""

    def __call__(self, parser: argparse.ArgumentParser, *_: Any) -> None:
        from importlib.metadata import version

        print(f"collect-node {version('collect-node')}")
        parser.exit()


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="collect-node",
        description="Start a node. Example: collect-node --name berlin --data-dir /var/lib/collect-node",
        epilog="A flag overrides the environment (COLLECT_<SECTION>__<KEY>), which overrides the file.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--config", type=Path, metavar="FILE", help="configuration file (default: ./node.toml if it exists)")

    # The settings of node.toml that have a flag.
    for name, key in KEYS.items():
        if key.flag is None:
            continue
        sentence = (key.about.description or "").partition(". ")[0].removesuffix(".")
        text = sentence[0].lower() + sentence[1:]
        flag, metavar, repeatable = key.flag
        if not metavar:
            add(
                flag,
                dest=name,
                action="store_const",
                const=not key.default,
                help=f"do not {text}" if key.default else text,
            )
        elif repeatable:
            add(flag, dest=name, metavar=metavar, action="append", help=f"{text}; repeat it for several")
        else:
            default = re.sub(r'[\[\]" ]', "", key.format_default())
            add(flag, dest=name, metavar=metavar, help=text + (default and f" (default: {default})"))

    add("--join", metavar="TOKEN", help=f"join a mesh; `collect token join` prints the token (or set {JOIN_VARIABLE})")
    add("--join-file", type=Path, metavar="FILE", help="file with the token; - reads it from standard input")
    add("--init", action="store_true", help="write a commented node.toml and exit")
    add("--check", action="store_true", help="list every mistake in the configuration and exit")
    add("--verify", action="store_true", help="look for damage in log and archive and exit; needs no key")
    add("--new-key", type=Path, metavar="FILE", help="write a key for a new mesh and exit")
    add("--found-mesh", action="store_true", help="let a lone node found its mesh at its next start, and exit")
    add("--salvage", action="store_true", help="start with the readable part of a damaged log or archive")
    add("--version", action=_VersionAction, nargs=0, default=argparse.SUPPRESS, help="show the version and exit")
    return parser
