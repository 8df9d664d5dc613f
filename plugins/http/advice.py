"""Writes the options for a way of paging that the source does not apply by itself, as for numbers in a POST."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from plugins.http.conventions import BODY, Convention
from plugins.http.fetch import HttpResponse
from plugins.http.graphql import is_graphql_request
from plugins.http.selector import Selector

_ARGUMENTS = r'(?:\s*\(((?:"(?:[^"\\]|\\.)*"|[^()"])*)\))?'
_OPERATION = re.compile(rf"\s*(?:query\b\s*(\w*){_ARGUMENTS}\s*)?\{{")


def format_options(options: Mapping[str, Any]) -> str:
    """Write options with dotted keys, which both a task file and `--set` take."""
    return " and ".join(f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in list_settings(options))


def list_settings(options: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dotted key and the value of each option."""
    for name, value in options.items():
        key = prefix + (name if re.fullmatch(r"[\w-]+", name) else json.dumps(name))
        if isinstance(value, dict):
            yield from list_settings(value, f"{key}.")
        else:
            yield key, value


def propose_body_options(
    response: HttpResponse, conventions: Sequence[Convention], *, body: Any, records: Selector
) -> dict[str, Any]:
    """Return the options that page a request with this `body`, if the response suggests any. They are not tested."""
    if is_graphql_request(response.request):
        keys = [str(key) for key in records.find_origin(response.document).keys[:-1]]
        has_query = isinstance(body, dict) and isinstance(body.get("query"), str)
        return _page_connection(body["query"], keys) if has_query and len(keys) > 1 else {}

    best = next((each for each in conventions if each.is_named and each.kind != "link"), None)
    if best is None:
        return conventions[0].options if conventions and conventions[0].is_named else {}

    is_number_in_body = best.kind != "token" and isinstance(body, dict)
    if is_number_in_body and best.parameter not in response.request.url.query:
        best = best._replace(place=BODY)
    return best.options


def _page_connection(query: str, keys: list[str]) -> dict[str, Any]:
    """Return the options for the connection at `keys`, as the GraphQL Cursor Connections Specification defines it."""
    operation = _OPERATION.match(query)
    if operation is None:
        return {}
    selection = query[operation.end() :]
    fields = list(re.finditer(rf"\b({re.escape(keys[-1])}(?:\s*:\s*\w+)?){_ARGUMENTS}\s*\{{", selection))
    if len(fields) != 1 or not re.search(r"\b(edges|nodes|pageInfo)\b", selection):
        return {}

    (field,) = fields
    variables = operation[2] or ""
    arguments = field[2] or ""
    stated = re.search(r"\bafter\s*:\s*\$(\w+)", arguments)
    if stated is None:
        if re.search(r"\b(after|before|last)\s*:", arguments) or "$after" in variables:
            return {}
        variables = f"{variables}, $after: String".removeprefix(", ")
        arguments = f"{arguments}, after: $after".removeprefix(", ")

    body: dict[str, Any] = {}
    has_page_info = "endCursor" in selection and "hasNextPage" in selection
    if stated is None or not has_page_info:
        page_info = "" if has_page_info else " pageInfo { hasNextPage endCursor }"
        paged = f"{selection[: field.start()]}{field[1]}({arguments}) {{{page_info}{selection[field.end() :]}"
        body["query"] = f"query {operation[1] or ''}({variables}) {{{paged}"
    body["variables"] = {stated[1] if stated else "after": "{cursor}"}
    return {"next": ".".join([*keys, "pageInfo", "endCursor"]), "body": body}
