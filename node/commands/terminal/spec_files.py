"""Reads task files in TOML, YAML or JSON, from a path, a folder or standard input."""

import itertools
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from collect_node.client.errors import InvalidInput
from collect_node.client.task_files import FORMATS, parse_task_file
from node.commands.terminal.failures import UsageError
from node.spec.dependencies import describe_cycle, sort_tasks

Specs = list[tuple[str, dict[str, Any]]]
"""Tasks, each with a label for messages."""


def read_spec_files(names: Sequence[str], command: str, *, refuse_broken_links: bool = False) -> Specs:
    """Read the tasks in all files and folders that were given to `command`. UsageError names every faulty file.

    `refuse_broken_links`: for a command that must miss no task, because such a link may stand for a subfolder.
    """
    if not names:
        raise UsageError(f"name a task file, such as: collect {command} task.toml (- reads standard input)")
    specs: Specs = []
    errors = []
    for file in (file for name in names for file in _list_task_files(name, refuse_broken_links=refuse_broken_links)):
        try:
            specs += read_specs(file)
        except UsageError as error:
            errors.append(str(error))
    if errors:
        raise UsageError("\n".join(errors))
    return _sort_by_dependencies(specs)


def is_folder(name: str) -> bool:
    return name != "-" and Path(name).is_dir()


def _list_task_files(name: str, *, refuse_broken_links: bool) -> list[str]:
    """List a file, or the task files in a folder and its subfolders, except for names that begin with `.` or `_`."""
    if not is_folder(name):
        return [name]

    def refuse_folder(error: OSError) -> None:
        raise UsageError(f"{error.filename}: cannot be read: {error.strerror}")

    files = []
    for folder, subfolders, names in os.walk(name, onerror=refuse_folder, followlinks=True):
        subfolders[:] = sorted(inner for inner in subfolders if not inner.startswith((".", "_")))
        paths = [Path(folder, inner) for inner in sorted(names) if not inner.startswith((".", "_"))]
        if refuse_broken_links and (link := next(itertools.filterfalse(os.path.exists, paths), None)):
            raise UsageError(f"{link}: the link is broken, so tasks may be missing; repair or remove it")
        files += [str(path) for path in paths if path.suffix.lower() in FORMATS]
    if not files:
        raise UsageError(f"{name}: the folder has no task file; their names end in {', '.join(FORMATS)}")
    return files


def _sort_by_dependencies(specs: Specs) -> Specs:
    """Put upstream tasks first. Raises UsageError for a cycle, before any of its tasks is sent."""
    ranks: dict[tuple[str, str], int] = {}
    for tenant in {get_tenant(spec) for _, spec in specs if spec.get("after")}:
        own = [spec for _, spec in specs if get_tenant(spec) == tenant]
        edges = {name: _list_upstream_names(spec) for spec in own for name in _list_task_names(spec)}
        if cycle := describe_cycle(edges):
            raise UsageError(f"after: {cycle}; remove one link")
        ranks |= {(tenant, name): rank for rank, name in enumerate(sort_tasks(edges))}

    return sorted(specs, key=lambda item: ranks.get((get_tenant(item[1]), _list_task_names(item[1])[0]), 0))


def assign_tenant(specs: Specs, token_tenant: str | None) -> Specs:
    """Give the tenant of the token to the tasks that name no other, as the node will. None: a token for the whole mesh.

    Call it before the files are compared with stored tasks. Returns the tasks, upstream tasks first.
    """
    if token_tenant is None:
        return specs
    for _, spec in specs:
        if get_tenant(spec) == "default":
            spec["tenant"] = token_tenant
    return _sort_by_dependencies(specs)


def get_tenant(spec: dict[str, Any]) -> str:
    """Return the tenant of a task. With a tenant's token, that is right only after `assign_tenant`."""
    return str(spec.get("tenant", "default"))


def _list_task_names(spec: dict[str, Any]) -> list[str]:
    """Name the tasks of a file that has not been checked. With `sinks`, it has one for each sink."""
    sinks = spec.get("sinks")
    if sinks and isinstance(sinks, dict):
        return [f"{spec.get('name')}.{sink}" for sink in sinks]
    return [str(spec.get("name"))]


def _list_upstream_names(spec: dict[str, Any]) -> list[str]:
    after = spec.get("after")
    return list(map(str, after)) if isinstance(after, list) else []


def read_specs(name: str) -> Specs:
    """Read the tasks in a file. `-` reads standard input.

    A JSON list, or a YAML file with several documents, holds several tasks. Raises CommandError with the location.
    """
    try:
        tasks = parse_task_file(name, read_input(name))
    except InvalidInput as error:
        raise UsageError(str(error)) from None
    return [(f"{name}[{i}]" if len(tasks) > 1 else name, task) for i, task in enumerate(tasks)]


def read_input(name: str) -> str:
    """Read a text file, or standard input for `-`, without its byte order mark. Raises UsageError."""
    try:
        text = sys.stdin.read() if name == "-" else Path(name).read_text(encoding="utf-8")
    except UnicodeDecodeError as error:
        raise UsageError(f"{name}: not UTF-8 text (byte {error.start})") from None
    except OSError as error:
        raise UsageError(f"{name}: cannot be read: {error.strerror}") from None
    return text.removeprefix("\ufeff")
