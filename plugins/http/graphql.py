"""Recognises the errors of a GraphQL response.

A GraphQL server answers with status 200 even if a field has failed. It sends null for that field, and says why in a
list `errors` beside `data` (section 7 of the specification). Such nulls must not overwrite good values in a sink.
"""

from typing import Any

from collect_node._data.exact_json import to_text
from collect_node.plugin import CollectError, Permanent
from collect_node.plurals import format_count
from plugins.http.answer import MAX_WAIT_SECONDS, RATE_LIMIT_PATTERN
from plugins.http.fetch import EXCERPT_CHARS, HttpResponse
from plugins.http.request import HttpRequest
from plugins.http.session import RateLimited

_RESPONSE_KEYS = frozenset({"data", "errors", "extensions"})
"""All that the specification allows at the top of a response."""


def find_graphql_errors(response: HttpResponse) -> list[Any]:
    """Return the errors of a GraphQL response. An ordinary field named `errors` in another response gives none."""
    document = response.document
    request = response.request
    is_batch = isinstance(document, list) and isinstance(request.body, list) and is_graphql_request(request)

    reported = []
    for result in document if is_batch else [document]:
        errors = result.get("errors") if isinstance(result, dict) else None
        if errors and (is_graphql_request(request) or _has_graphql_shape(result)):
            reported += errors if isinstance(errors, list) else [errors]
    return reported


def build_graphql_error(response: HttpResponse, errors: list[Any], *, has_rows: bool) -> CollectError:
    """Build the error for a page, with the server's words. A rate limit that left no rows is waited for."""
    error = errors[0]
    text = to_text(error.get("message", error) if isinstance(error, dict) else error)
    if isinstance(error, dict) and isinstance(error.get("path"), list):
        text = f"{'.'.join(map(str, error['path']))}: {text}"
    text = " ".join(response.request.mask_credentials(text).split())[: 2 * EXCERPT_CHARS]

    message = f"{response.request}: the response reports {format_count(len(errors), 'error')}: {text}"
    code = f"http-{response.status}"
    if has_rows:
        rule = 'response_actions = [{when = "errors", action = "accept"}]'
        remedy = f"run again, or leave the field out of the query. To store null for fields that fail, set {rule}"
        return Permanent(f"{message}; {remedy}", code=code)
    if RATE_LIMIT_PATTERN.search(to_text(errors)):
        return RateLimited(message, give_up_after=MAX_WAIT_SECONDS, code=code)
    return Permanent(message, code=code)


def is_graphql_request(request: HttpRequest) -> bool:
    """Check for the usual address of GraphQL, or for a query in its syntax."""
    if request.url.path.lower().rstrip("/").endswith(("graphql", "graphql.json", "/gql")):
        return True

    body = request.body
    if isinstance(body, list) and body:  # a batch of queries
        body = body[0]
    query = body.get("query") if isinstance(body, dict) else request.url.query.get("query")
    if not isinstance(query, str):
        return False
    is_json = query.lstrip("{ \n").startswith('"')  # the filter of a document database
    return "{" in query and not is_json and query.lstrip().startswith(("{", "query", "fragment", "#"))


def _has_graphql_shape(result: dict[str, Any]) -> bool:
    """Check whether a document with `errors` is a GraphQL response, whatever the request looked like."""
    errors = result["errors"]
    if "data" not in result or not isinstance(errors, list):
        return False
    if not all(isinstance(error, dict) and "message" in error for error in errors):
        return False

    data = result["data"]
    if result.keys() <= _RESPONSE_KEYS:  # the data of GraphQL is an object or null, so a list needs more evidence
        return not isinstance(data, list) or any("path" in error or "locations" in error for error in errors)

    # Some gateways add keys of their own. Then the errors must point into the query or into the data.
    paths = [error["path"] for error in errors if error.get("path") and isinstance(error["path"], list)]
    points_into_data = isinstance(data, dict) and any(str(path[0]) in data for path in paths)
    # An object with an `id` is a record that happens to have the fields `data` and `errors`.
    return "id" not in result and (points_into_data or any("locations" in error for error in errors))
