"""/docs: renders the OpenAPI document as one page of HTML. It loads nothing from another host."""

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from html import escape
from typing import Any

from collect_node.grouping import group_pairs
from node.api.schemas import Schema

ORIGIN = '<span class="origin">http://127.0.0.1:8700</span>'
"""The script of the page replaces the address by that of the node."""
AUTHORIZATION = '-H "Authorization: Bearer $(collect token api)"'
METHOD_TONES = {"get": "info", "post": "good", "delete": "failed"}
FIRST_OPERATIONS = (
    "create_task",
    "read_task",
    "wait_for_run",
    "pause_task",
    "resume_task",
    "retry_task",
    "cancel_task",
)
"""What most applications need. The page begins with these, in the section on tasks."""
PAGE = """<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<title>HTTP API · collect</title><link rel="icon" href="/page/icon.svg">
<link rel="stylesheet" href="/page/style.css"><link rel="stylesheet" href="/page/docs.css">
<script type="module" src="/page/docs.js"></script></head>
<body><header id="top">
<a class="brand" href="/"><img src="/page/icon.svg" alt="" width="24" height="24"><span>collect</span></a>
<a class="button" href="/">Back to the overview</a><nav aria-label="Sections">{links}</nav></header>
<main><div class="title"><div><h1>HTTP API</h1>
<p class="quiet">All that the web page and the command line do, a program can do too.</p></div>
<div class="actions"><code>GET /openapi.json</code></div></div>
<input id="search" type="search" aria-label="Search the API" placeholder="Search operations and types">
<div class="card" id="introduction">
<p>Any node answers for the whole mesh. Send a token with each request. Errors have the type
<a href="#Problem">Problem</a>. For example:</p>
<pre>curl {authorization} {origin}/v1/tasks</pre></div>
<div class="card empty" id="no-match" hidden><h2>Nothing matches</h2><p>Try fewer words, or a part of a path.</p></div>
{sections}</main></body></html>"""


def render_reference(document: dict[str, Any]) -> str:
    types = document["components"]["schemas"]
    operations = {
        operation["operationId"]: (operation["tags"][0], _render_operation(method, path, operation, types))
        for path, methods in sorted(document["paths"].items())
        for method, operation in methods.items()
    }
    first = [("tasks", operations.pop(name)[1]) for name in FIRST_OPERATIONS]
    entries = group_pairs([*first, *operations.values()])
    titles = [*sorted(entries, key=lambda tag: (tag != "tasks", tag)), "types"]
    entries["types"] = [
        _render_entry(name, f"<code>{escape(name)}</code>", [name, *schema.get("properties", ())], _render_type(schema))
        for name, schema in sorted(types.items())
    ]
    links = "".join(f'<a href="#{title}">{title.capitalize()}</a>' for title in titles)
    sections = "\n".join(
        f'<section class="card" id="{title}"><h2>{title.capitalize()}</h2>{"".join(entries[title])}</section>'
        for title in titles
    )
    return PAGE.format(links=links, sections=sections, authorization=AUTHORIZATION, origin=ORIGIN)


def _render_entry(anchor: str, summary: str, words: Iterable[str], body: str) -> str:
    """Render something that can be opened. The search finds it by `words`."""
    attributes = f'id="{escape(anchor)}" data-words="{escape(" ".join(words).lower())}"'
    return f"<details {attributes}><summary>{summary}</summary>{body}</details>"


def _render_operation(method: str, path: str, operation: dict[str, Any], types: dict[str, Schema]) -> str:
    badge = f'<span class="badge" data-state="{METHOD_TONES.get(method, "warning")}">{method.upper()}</span>'
    summary = f'{badge} <code>{escape(path)}</code> <span class="quiet">{_render_text(operation["summary"])}</span>'
    words = [method, path, operation["summary"], operation.get("description", ""), *operation["tags"]]
    body = _render_curl(method, path, operation, types) + "".join(_render_details(operation, types))
    return _render_entry(f"op-{operation['operationId']}", summary, words, body)


def _render_details(operation: dict[str, Any], types: dict[str, Schema]) -> Iterator[str]:
    """Render the description, the parameters, the bodies and the errors of an operation."""
    roles = [f"It needs the role <b>{rule['token'][0]}</b>." for rule in operation["security"] if rule.get("token")]
    yield f"<p>{_render_text(operation.get('description', ''))} {' '.join(roles) or 'It needs no token.'}</p>"
    if parameters := operation["parameters"]:
        yield "<h3>Parameters</h3>" + _render_table(
            (f"{each['name']} ({each['in']})", _render_shape(each["schema"]), each.get("description", ""))
            for each in parameters
        )

    bodies = {"Request body": operation.get("requestBody", {})} | {
        f"Response {status}": response for status, response in operation["responses"].items() if status < "400"
    }
    for name, body in bodies.items():
        if content := body.get("content"):
            schema = next(iter(content.values()))["schema"]
            yield f'<h3>{name}: {_render_shape(schema)} <small class="quiet">{", ".join(content)}</small></h3>'
            if name == "Request body" and "description" in body:
                yield f"<p>{_render_text(body['description'])}</p>"
            yield _render_type(types.get(_get_type_name(schema.get("items") or schema), {}))

    if errors := [status for status in operation["responses"] if status >= "400"]:
        yield f'<h3>Errors: <a href="#Problem">Problem</a></h3><p>With the status {", ".join(errors)}.</p>'


def _render_curl(method: str, path: str, operation: dict[str, Any], types: dict[str, Schema]) -> str:
    """Render a command with the required parameters and fields. Words in capitals are to be replaced."""
    required = [each["name"] for each in operation["parameters"] if each["in"] == "query" and each.get("required")]
    query = "&".join(f"{name}={name.upper()}" for name in required)
    address = re.sub(r"\{(\w+)\}", lambda match: match[1].upper(), path)
    if query:
        address += f"?{query}"

    command = "curl" if method == "get" else f"curl -X {method.upper()}"
    lines = [f'{command} "{ORIGIN}{escape(address)}"']
    if operation["security"]:
        lines.append(AUTHORIZATION)
    if content := operation.get("requestBody", {}).get("content"):
        media, body = next(iter(content.items()))
        example = json.dumps(_build_example(body["schema"], types, "value"))
        data = f"-d '{example}'" if media == "application/json" else "--data-binary @FILE"
        lines += [f'-H "Content-Type: {media}"', escape(data)]
    return "<pre>{}</pre>".format(" \\\n  ".join(lines))


def _build_example(schema: Schema, types: dict[str, Schema], name: str) -> object:
    """Build the smallest value of a schema, from its examples where it has some."""
    schema = types.get(_get_type_name(schema), {}) | schema
    if choices := schema.get("examples") or schema.get("enum"):
        return choices[0]
    if "anyOf" in schema:
        return _build_example(schema["anyOf"][0], types, name)
    if fields := schema.get("properties"):
        needed = list(schema.get("required", ()))
        if "source" in fields and "sink" in fields:  # a task
            needed += ["source", "sink"]
        return {field: _build_example(fields[field], types, field) for field in needed}
    samples = {"integer": 1, "number": 1, "boolean": True, "array": [], "object": {}}
    return samples.get(str(schema.get("type")), name.upper())


def _render_type(schema: Schema) -> str:
    description = f"<p>{_render_text(schema['description'])}</p>" if "description" in schema else ""
    required = schema.get("required", ())
    return description + _render_table(
        (f"{field} (required)" if field in required else field, _render_shape(each), _find_description(each))
        for field, each in schema.get("properties", {}).items()
    )


def _find_description(schema: Schema) -> str:
    return next((each["description"] for each in (schema, *schema.get("anyOf", ())) if "description" in each), "")


def _render_table(rows: Iterable[Sequence[str]]) -> str:
    """Render rows of a name, a type as HTML, and a description."""
    cells = "".join(
        f"<tr><td>{escape(name)}</td><td>{shape}</td><td>{_render_text(text)}</td></tr>" for name, shape, text in rows
    )
    return cells and f"<table>{cells}</table>"


def _get_type_name(schema: Schema) -> str:
    return str(schema.get("$ref", "")).rpartition("/")[2]


def _render_shape(schema: Schema) -> str:
    if name := escape(_get_type_name(schema)):
        return f'<a href="#{name}">{name}</a>'
    if "anyOf" in schema:
        return " or ".join(map(_render_shape, schema["anyOf"]))
    if "enum" in schema:
        return " or ".join(f"<code>{escape(str(value))}</code>" for value in schema["enum"])
    for key, words in (("items", "list of"), ("additionalProperties", "object of")):
        if isinstance(schema.get(key), dict):
            return f"{words} {_render_shape(schema[key])}"
    kind = schema.get("type", "any")
    return escape(" or ".join(kind) if isinstance(kind, list) else kind)


def _render_text(text: str) -> str:
    return re.sub(r"\n(?=\n|- )", "<br>", re.sub(r"`([^`]+)`", r"<code>\1</code>", escape(text)))
