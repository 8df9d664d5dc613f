"""The Python functions of `collect copy`. They are the caller's own code, so `node.toml` need not allow them."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from collect_node._plugin.functions import SOCKET_SUFFIX, InvalidFunction
from collect_node.platform.paths import to_slashes
from node.commands.copy.messages import JSON_REMEDY
from node.commands.terminal.failures import UsageError
from node.config.config import ExecConfig
from node.spec.addresses import get_scheme
from node.spec.functions import get_function_name, iter_transforms
from node.spec.targets import get_list_source
from plugins.transforms.function_code import CALLER, REFERENCE, REFERENCE_FORMS, find_digest, locate_function

Table = dict[str, Any]


def add_functions(task: Table, values: Sequence[str]) -> dict[str, str]:
    """Append a transform for each `--transform`. Returns the folders of those that the calling process serves."""
    folders = {}
    for value in values:
        reference = to_slashes(value)
        if value.endswith(SOCKET_SUFFIX):
            reference = f"{CALLER}:{Path(value).stem}"
            folders[reference] = str(Path(value).parent)
        elif not REFERENCE.fullmatch(reference):
            raise UsageError(f"--transform {value}: write the function as {REFERENCE_FORMS}")

        transforms = task.setdefault("transform", [])
        if not isinstance(transforms, list):
            raise UsageError(f"--set transform: expected a list; {JSON_REMEDY}")
        transforms.append({"plugin": "python", "function": reference})
    return folders


def allow_functions(config: ExecConfig, task: Table, served: dict[str, str]) -> ExecConfig:
    """Add the functions of the task that `node.toml` does not name. Raises UsageError if one cannot be read."""
    functions = config.functions | served
    sources = [("source", _get_source(task)), ("targets", get_list_source(task))]
    for role, table in [*sources, *(("transform", step) for step in iter_transforms(task))]:
        reference = get_function_name(table)
        if reference and REFERENCE.fullmatch(reference):
            try:
                find_digest(reference, functions.setdefault(reference, str(Path.cwd())))
            except InvalidFunction as error:
                raise UsageError(f"{role} {reference}: {error}") from None
    return replace(config, functions=functions)


def list_digests(config: ExecConfig, task: Table) -> list[str]:
    """Identify the functions of a task. With other code, it is another copy, but an incremental source continues."""
    source = _get_source(task)
    tables = [*iter_transforms(task), {} if task.get("mode") == "incremental" else source]
    references = [name for name in map(get_function_name, tables) if name and name in config.functions]
    return [*(find_digest(name, config.functions[name]) for name in references), *locate_source(config, source)]


def locate_source(config: ExecConfig, source: Table) -> list[str]:
    """Return the place of the source's function, if it has one."""
    reference = get_function_name(source)
    return [locate_function(reference, config.functions)] if reference else []


def is_function_address(address: str) -> bool:
    """Check whether the source of a command is `path/file.py:name` or `module:name`."""
    return bool(REFERENCE.fullmatch(address)) and not (get_scheme(address) or os.path.lexists(address))


def _get_source(task: Table) -> Table:
    source = task.get("source")
    return source if isinstance(source, dict) else {}
