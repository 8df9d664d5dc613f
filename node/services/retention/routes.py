"""Apply the rules of retention now, or erase the records of a person. Both answer when they are done."""

from typing import Annotated

from aiohttp import web
from msgspec import Meta

from collect_node.schema.tasks import DeletionReport
from node.api.context import record_change
from node.api.request import check_parameters, read_table, tenant_of
from node.api.response import json_answer
from node.api.route import Parameter, Route, part
from node.services.retention.sweep import Order, Sweeps
from node.spec.model import Section

Text = Annotated[str, Meta(min_length=1, max_length=1000)]


class RetentionBody(Section):
    """`task`: a name, an id or a pattern; absent: all tasks. `plan`: only count."""

    task: Text | None = None
    plan: bool = False


class ErasureBody(RetentionBody, kw_only=True):
    """The records whose `field` has one of the `values`, compared as exact text."""

    field: Text
    values: Annotated[list[Text], Meta(min_length=1, max_length=1000)]


async def apply(request: web.Request) -> web.Response:
    check_parameters(request, "tenant")
    body, _ = await read_table(request, RetentionBody)
    return await _sweep(request, Order(task=body.task, plan=body.plan))


async def erase(request: web.Request) -> web.Response:
    """The audit log records the field and the counts, never the values."""
    check_parameters(request, "tenant")
    body, _ = await read_table(request, ErasureBody)
    return await _sweep(
        request, Order(task=body.task, plan=body.plan, field=body.field, values=tuple(body.values))
    )


async def _sweep(request: web.Request, order: Order) -> web.Response:
    order.tenant = tenant_of(request)
    sweeps = part(request, Sweeps)
    found = await sweeps.everywhere(order)
    counts = {kind: sum(getattr(one, kind) for one in found if not one.plan) for kind in sweeps.deleted}
    record_change(request, None, {"field": order.field, "plan": order.plan, **counts})
    return json_answer(found)


_TENANT = Parameter("tenant", "Only the tasks of this tenant.")

ROUTES = (
    Route(
        method="POST", path="/v1/retention", handler=apply, name="apply_retention", tag="retention", role="admin",
        about="Apply the retention rules now.", scope="tenant", parameters=(_TENANT,),
        body=RetentionBody, answers={200: list[DeletionReport]}, problems=(422,),
    ),
    Route(
        method="POST", path="/v1/erasures", handler=erase, name="erase_records", tag="retention", role="admin",
        about="Delete records from sinks and dead letters, by the value of a field.", scope="tenant",
        parameters=(_TENANT,), body=ErasureBody, answers={200: list[DeletionReport]}, problems=(422,),
    ),
)  # fmt: skip
