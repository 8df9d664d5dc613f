"""/v1/audit: who did what, on all live nodes."""

import re
from typing import Annotated

from aiohttp import web
from msgspec import Meta

from collect_node.schema.access import AuditCheck, AuditPage
from node.api.request import MAX_LIMIT, check_parameters, parameter_flag, parameter_int, tenant_of
from node.api.response import JSON, NDJSON, json_answer, list_answer
from node.api.route import Parameter, Route, part
from node.clock import wall_ms
from node.core.task_view import instant
from node.problems import bad_parameter
from node.services.audit.journal import Filter
from node.services.audit.logs import AuditLogs
from node.spec.units import duration


async def read(request: web.Request) -> web.Response:
    """Requests that only read are not recorded."""
    check_parameters(request, "who", "operation", "on", "refused", "since", "until", "tenant", "limit")
    query = request.query
    wanted = Filter(
        who=query.get("who"),
        operation=query.get("operation"),
        on=query.get("on", ""),
        refused=parameter_flag(request, "refused"),
        since=_since(query.get("since")),
        until=_until(query.get("until")),
        tenant=tenant_of(request),
        limit=parameter_int(request, "limit", low=1, high=MAX_LIMIT) or 100,
    )
    return json_answer(await part(request, AuditLogs).read(wanted))


def _since(text: str | None) -> str:
    if text is None:
        return ""
    try:
        return instant(max(0, wall_ms() - int(duration(text) * 1000)))
    except ValueError as error:
        raise bad_parameter("since", str(error), value=text[:64]) from None


def _until(text: str | None) -> str:
    if text is not None and not re.match(_INSTANT, text):
        raise bad_parameter("until", "is not a timestamp such as 2025-03-01T12:00:00.000Z", value=text[:64])
    return text or ""


async def verify(request: web.Request) -> web.Response:
    check_parameters(request)
    return list_answer(request, await part(request, AuditLogs).verify())


_INSTANT = r"^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:.]{8,12}Z$"
_AGE = r"^[0-9]{1,9} *(ms|s|m|h|d|w)$"

ROUTES = (
    Route(
        method="GET",
        path="/v1/audit",
        handler=read,
        name="read_audit",
        about="Who did what: the newest entries that match.",
        tag="access",
        role="admin",
        scope="tenant",
        parameters=(
            Parameter("who", "The name of a token."),
            Parameter("operation", "The name of an operation, as in this description."),
            Parameter("on", "A part of the path, such as the id of a task."),
            Parameter("refused", "Only requests that were refused because of token or role.", bool),
            Parameter("since", "How old the entries may be, such as 1d.", Annotated[str, Meta(pattern=_AGE)]),
            Parameter(
                "until",
                "Only entries up to this time. Pass the first entry's `at` to page back.",
                Annotated[str, Meta(pattern=_INSTANT)],
            ),
            Parameter("tenant", "Only requests with the tokens of this tenant."),
            Parameter("limit", "Number of entries.", Annotated[int, Meta(ge=1, le=MAX_LIMIT)]),
        ),
        answers={200: AuditPage},
    ),
    Route(
        method="GET",
        path="/v1/audit/check",
        handler=verify,
        name="check_audit",
        about="Check that the audit logs of all live nodes are unaltered.",
        tag="access",
        role="admin",
        answers={200: list[AuditCheck]},
        answer_media=(JSON, NDJSON),
    ),
)
