"""Reads tasks from files in TOML, YAML or JSON, and from the objects that a program passes."""

import datetime as dt
import os
import tomllib
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from collect_node.client.errors import InvalidInput
from collect_node.client.variables import fill_variables
from collect_node.schema.losses import Loss
from collect_node.schema.spec import TaskSpec

FORMATS = {".toml": "TOML", ".yaml": "YAML", ".yml": "YAML", ".json": "JSON"}
MAX_VALUES = 65_536
"""Values in one task. A node refuses larger tasks."""
TaskInput = Mapping[str, Any] | TaskSpec | str | os.PathLike[str]
"""The content of a task file as a dict or a `TaskFile`, or the path of such a file."""


def load_tasks(task: TaskInput) -> list[dict[str, Any]]:
    """Return the task, or the tasks of a file, in JSON types. Raises InvalidInput."""
    if isinstance(task, str | os.PathLike):
        try:
            return parse_task_file(os.fspath(task), Path(task).read_text(encoding="utf-8-sig"))
        except (OSError, UnicodeDecodeError) as error:
            raise InvalidInput(f"the task file {os.fspath(task)} cannot be read: {error}") from None
    try:
        table = to_json_types(msgspec.to_builtins(task, builtin_types=[dt.datetime], enc_hook=convert_object))
    except ValueError as error:
        raise InvalidInput(str(error)) from None
    return [_embed_manifest(table, Path())]


def _embed_manifest(task: Any, folder: Path) -> Any:
    """Put the Airbyte manifest and its components into the task, so that the nodes need no copy of the files.

    A path is relative to `folder` or to the current folder. If the file is not there, or is too large for a task, the
    path stays for the node.
    """
    source = task.get("source") if isinstance(task, dict) else None
    if not isinstance(source, dict) or source.get("plugin") != "airbyte":
        return task
    from collect_node.schema.embedded import MAX_EMBEDDED_BYTES, embed_file, is_embedded

    for option in ("manifest", "components"):
        path = source.get(option)
        if not isinstance(path, str) or is_embedded(path):
            continue
        file = next(filter(os.path.isfile, (folder / path, Path(path))), None)
        if file is None:
            continue

        try:
            content = file.read_bytes()
        except OSError as error:
            raise InvalidInput(f"the {option} {file} cannot be read: {error.strerror}") from None
        embedded = embed_file(content)
        if len(embedded) <= MAX_EMBEDDED_BYTES:
            source[option] = embedded

        # A manifest that names Python classes gets the components.py beside it, which the next round embeds.
        beside = file.with_name("components.py")
        if b"class_name" in content and beside.is_file():
            source.setdefault("components", str(beside.absolute()))
    return task


def convert_object(value: object) -> object:
    """Convert a value that msgspec cannot encode. Raises ValueError unless it is a mapping or a path."""
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    raise ValueError(f"a task cannot hold a {type(value).__name__}; use text, numbers, lists and dicts")


def parse_task_file(name: str, text: str) -> list[dict[str, Any]]:
    """Parse the text of the file `name`. A JSON list, or several YAML documents, are several tasks.

    Its variables are filled from the environment. Raises InvalidInput with the location of the error.
    """
    kind = FORMATS.get(Path(name).suffix.lower()) or _guess_format(text)
    try:
        document = _parse_spec_text(kind, text)
        tasks = [to_json_types(task) for task in (document if isinstance(document, list) else [document])]
    except (ValueError, RecursionError) as error:
        raise InvalidInput(f"{name}: not valid {kind}: {error}") from None
    except ModuleNotFoundError:
        raise InvalidInput(f"{name}: YAML needs another package; use `pip install pyyaml`, or write TOML") from None
    if not tasks or not all(isinstance(task, dict) for task in tasks):
        raise InvalidInput(f"{name}: a task file is a table with a source and a sink, or a list of such tables")
    return [_embed_manifest(fill_variables(task, os.environ, name), Path(name).parent) for task in tasks]


def keep_project(spec: dict[str, Any], stored: dict[str, Any]) -> dict[str, Any]:
    """Return the spec with the project of the `stored` spec, unless it names one itself."""
    return {"project": stored["project"], **spec} if "project" in stored else spec


def list_project_losses(spec: dict[str, Any], stored: dict[str, Any], changes: Collection[str]) -> list[Loss]:
    """Return a question if `spec` changes the `stored` task of a project that it does not name itself.

    `changes`: JSON pointers. A move to another project overwrites nothing, unless it comes with other changes.
    """
    owner = stored.get("project")
    if set(changes) <= {"/project"} or owner in (None, spec.get("project")):
        return []
    effect = f"{spec['name']} belongs to project {owner}, and its definition would be overwritten"
    return [Loss(effect=effect, rows=0, alternative="if this is another task, give it another name")]


def list_sink_tasks(table: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the tasks that a valid task file stands for: itself, or one task NAME.SINK for each of its `sinks`."""
    if "sinks" not in table:
        return [table]
    common = {key: value for key, value in table.items() if key != "sinks"}
    steps = table["steps"] if isinstance(table.get("steps"), list) else []
    tasks = []
    for sink, options in table["sinks"].items():
        task = {**common, "name": f"{table['name']}.{sink}", "sink": options}
        if steps:
            task["steps"] = _select_steps(steps, sink)
        tasks.append(task)
    return tasks


def _select_steps(steps: list[Any], sink: str) -> list[Any]:
    """Return the steps that name this sink or no sink, without that key."""
    selected = []
    for step in steps:
        if not isinstance(step, dict):
            selected.append(step)
        elif step.get("sink", sink) == sink:
            selected.append({key: value for key, value in step.items() if key != "sink"})
    return selected


def _guess_format(text: str) -> str:
    """Guess the format of a text without a known file extension."""
    if text.lstrip().startswith("{"):
        return "JSON"
    try:
        tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        return "YAML"
    return "TOML"


def _parse_spec_text(file_format: str, text: str) -> Any:
    if file_format == "TOML":
        return tomllib.loads(text)
    if file_format == "JSON":
        return msgspec.json.decode(text)
    import yaml

    try:
        documents = [document for document in yaml.safe_load_all(text) if document is not None]
    except yaml.YAMLError as error:
        raise ValueError(" ".join(str(error).split())) from None
    return documents[0] if len(documents) == 1 else documents


def to_json_types(value: Any) -> Any:
    """Convert `value` to JSON types. Instants become RFC 3339 in UTC; dates and local times keep their text.

    Raises ValueError if there are too many values: nested YAML aliases can expand a few lines to billions.
    """
    return _convert_value(value, iter(range(MAX_VALUES)))


def _convert_value(value: Any, budget: Iterator[int]) -> Any:
    """Convert one value. `budget` yields once for each value that may still be converted."""
    if next(budget, None) is None:
        raise ValueError(f"a task has more than {MAX_VALUES:,} values; an alias counts each time it is used")
    if isinstance(value, dict):
        return {str(key): _convert_value(inner, budget) for key, inner in value.items()}
    if isinstance(value, list):
        return [_convert_value(inner, budget) for inner in value]
    if isinstance(value, dt.datetime) and value.tzinfo is not None:
        return value.astimezone(dt.UTC).isoformat().replace("+00:00", "Z")
    return value.isoformat() if isinstance(value, dt.date | dt.time) else value
