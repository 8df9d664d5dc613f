"""Describes the options and streams of a connector for `collect connectors show`, and drafts a task file from them."""

import asyncio
import os
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import yaml

from collect_node.schema.connectors import ConnectorDetails
from node.commands.cli.session import Endpoint, call_mesh
from node.commands.cli.tasks.trial import check_local_task
from node.commands.local_job import open_job
from node.commands.terminal.failures import CommandError, UsageError
from node.commands.terminal.spec_files import read_input, read_specs
from node.config.config import Config
from node.core.protocol.jobs import JobStep
from node.execution.jobs.trial import Sample
from node.execution.jobs.trial_job import build_trial_job
from node.spec.connector_config import get_part, list_choices, list_required, list_types, parse_manifest_options
from node.spec.toml import format_task_file
from plugins.shared.options.credential_names import is_credential

MAX_DEPTH = 4
"""Levels of nested options that are shown."""
_EMPTY_VALUES: dict[str, Any] = {"integer": 0, "number": 0, "boolean": False, "array": []}


def describe_manifest(file: Path) -> ConnectorDetails:
    text = read_input(str(file))
    try:
        manifest = yaml.safe_load(text)
    except yaml.YAMLError as error:
        raise UsageError(f"{file}: not valid YAML: {' '.join(str(error).split())}") from None
    names = (_find_stream_name(manifest, stream) for stream in get_part(manifest, "streams", list))
    return ConnectorDetails(
        plugin="airbyte",
        options=parse_manifest_options(text.encode()),
        streams=[name for name in names if name],
    )


def _find_stream_name(manifest: Any, stream: Any) -> str:
    """Follow references such as `#/definitions/streams/orders` until a name appears."""
    for _ in range(10):
        if name := get_part(stream, "name", str) or get_part(get_part(stream, "$parameters", dict), "name", str):
            return str(name)
        reference = stream if isinstance(stream, str) else get_part(stream, "$ref", str)
        stream = manifest
        for key in reference.split("/")[1:] or [""]:
            stream = get_part(stream, key, dict)
    return ""


def discover_streams(file: str, config: Config | None, endpoint: Endpoint) -> list[str]:
    """List all streams of the source of a task file: on this host with `config`, otherwise on a node."""
    (label, table), *_ = read_specs(file)
    source = {key: value for key, value in get_part(table, "source", dict).items() if key != "streams"}
    task = {"source": source, "sink": {"plugin": "discard"}}
    if config is None:
        sample = msgspec.convert(call_mesh(endpoint, lambda client: client.try_task(task)), Sample)
        return [stream.name for stream in sample.streams] or [sample.stream]

    async def discover_here(data: bytes) -> list[str]:
        async with open_job(build_trial_job(data), config, {}, JobStep("source")) as plugins:
            return [stream.name for stream in await (await plugins.create_source()).discover()]

    return asyncio.run(discover_here(check_local_task(label, task, config, {})[0].data))


def _list_options(schema: Any) -> dict[str, Any]:
    """Return the schema of each option, the required ones first."""
    required: dict[str, Any] = {name: {} for name in list_required(schema)}
    return required | {str(name): part for name, part in get_part(schema, "properties", dict).items()}


def _is_secret(name: str, schema: Any) -> bool:
    marked = any(get_part(schema, key, bool) for key in ("secret", "airbyte_secret", "writeOnly"))
    is_text = set(list_types(schema)) <= {"string", "null"} and not get_part(schema, "oneOf", list)
    return marked or (is_credential(name) and is_text)


def _summarize_option(schema: Any) -> str:
    text = get_part(schema, "description", str) or get_part(schema, "title", str)
    return textwrap.shorten(re.sub(r"<[^>]+>|[\x00-\x1f\x7f]", " ", text), 110, placeholder="...")


def list_option_rows(schema: Any, prefix: str = "") -> Iterator[dict[str, Any]]:
    """Yield a row for each option of a JSON Schema, and for its nested options. Alternative forms are numbered."""
    for name, part in _list_options(schema).items():
        kind = " | ".join(map(str, list_choices(part) or (kind for kind in list_types(part) if kind != "null")))
        yield {
            "option": prefix + name,
            "type": "secret" if _is_secret(name, part) else textwrap.shorten(kind, 40, placeholder="..."),
            "required": "yes" if name in list_required(schema) else "",
            "default": part.get("default") if isinstance(part, dict) else None,
            "meaning": _summarize_option(part),
        }

        if prefix.count(".") < MAX_DEPTH:
            forms = get_part(part, "oneOf", list) or [part]
            for number, form in enumerate(forms, 1):
                mark = f"({number})" if len(forms) > 1 else ""
                yield from list_option_rows(form, f"{prefix}{name}{mark}.")


def _contains_null(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_contains_null, value.values()))
    if isinstance(value, list):
        return any(map(_contains_null, value))
    return value is None


def _draft_value(program: str, name: str, schema: Any, depth: int = 0) -> Any:
    """Return a value of the right form, for the user to replace."""
    schema = next(iter(get_part(schema, "oneOf", list)), schema)
    if _is_secret(name, schema):
        return {"secret": re.sub(r"\W", "_", f"{program}_{name}").upper()[-64:]}

    default = schema.get("default") if isinstance(schema, dict) else None
    if not _contains_null(default):  # TOML has no null
        return default
    if choices := [choice for choice in list_choices(schema) if choice is not None]:
        return choices[0]

    kind = next((kind for kind in list_types(schema) if kind != "null"), "string")
    if kind != "object" and not get_part(schema, "properties", dict):
        return _EMPTY_VALUES.get(kind, "")
    options = _list_options(schema) if depth < MAX_DEPTH else {}
    return {key: _draft_value(program, key, options[key], depth + 1) for key in list_required(schema) if key in options}


def write_task_file(file: Path, program: str, details: ConnectorDetails, manifest: Path | None) -> None:
    """Write a task with the required options. The others follow as comments."""
    name = re.sub(r"[^a-z0-9]+", "-", file.stem.lower()).strip("-") or "task"
    table: dict[str, Any] = {"plugin": details.plugin, "program": program}
    if manifest is not None:
        table["manifest"] = os.path.relpath(manifest, file.parent)
    if details.role == "sink":
        task = {"name": name, "source": {"plugin": "jsonl", "path": "in.jsonl"}, "sink": table | {"appends": True}}
    else:
        sink = {"plugin": "sqlite", "path": f"out/{name}.db", "table": "{stream}"}
        task = {"name": name, "mode": "incremental", "sink": sink, "source": table}

    lines = [format_task_file(task).rstrip()]
    if details.streams:
        lines.append("# " + format_task_file({"streams": details.streams}).rstrip())
    lines += [
        "",
        f"[{details.role}.config]",
        '# Store the value of each { secret = "NAME" } with `collect secrets set NAME`.',
    ]
    for option, schema in _list_options(details.options).items():
        value = _draft_value(name if manifest else program, option, schema)
        pair = format_task_file({"config": {"": 0, option: value}}).splitlines()[-1]
        if summary := _summarize_option(schema):
            lines += ["", f"# {summary}"]
        lines.append(pair if option in list_required(details.options) else f"# {pair}")

    try:
        with file.open("x", encoding="utf-8") as out:
            out.write("\n".join(lines) + "\n")
    except OSError as error:
        raise CommandError(f"{file}: cannot be written: {error.strerror}; choose another name") from None
