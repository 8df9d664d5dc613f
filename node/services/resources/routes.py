"""/v1/resources: the limits with their use, and permits for clients."""

from typing import Annotated

import msgspec
from aiohttp import web

from collect_node.schema.cluster import Allocation, ResourceUse
from collect_node.schema.spec import Name
from node.api.request import check_parameters, read_table
from node.api.response import json_answer
from node.api.route import Parameter, Route, own_tenant, part
from node.execution.shared_rate import rate_name
from node.problems import bad_parameter
from node.services.resources.allocations import Allocations
from node.services.resources.status import Status
from node.spec.model import Section


class AllocationBody(Section):
    """`ttl`: how long to hold the permit. Seconds, or text such as "10m"."""

    ttl: Annotated[float, msgspec.Meta(ge=1, le=86_400)] = 60.0


async def status(request: web.Request) -> web.Response:
    """To change a limit, give its `setting` to `PUT /v1/config/{key}`. A node that does not answer is left out."""
    check_parameters(request)
    return json_answer(await part(request, Status).of_mesh({"tenant": own_tenant(request)}))


async def allocate(request: web.Request) -> web.Response:
    """Waits up to three seconds for a permit of `concurrency.KEY` and a turn of `rates.KEY`, then answers 409. If you
    ask again within three seconds, you keep your place in the queue. If you hold the permit already, it is renewed.
    """
    key, holder = _names(request)
    body, _ = await read_table(request, AllocationBody)
    seconds = await part(request, Allocations).allocate(key, holder, body.ttl)
    return json_answer(Allocation(key=key, holder=holder, expires_in=seconds))


async def release(request: web.Request) -> web.Response:
    """It also gives up a place in the queue."""
    key, holder = _names(request)
    await part(request, Allocations).release(key, holder)
    return json_answer(Allocation(key=key, holder=holder, expires_in=0))


def _names(request: web.Request) -> tuple[str, str]:
    """The key within its tenant, and the holder."""
    check_parameters(request, "tenant")
    names = {**request.match_info, "tenant": own_tenant(request) or request.query.get("tenant", "default")}
    for field, name in names.items():
        try:
            msgspec.convert(name, Name)
        except msgspec.ValidationError:
            raise bad_parameter(field, "is 1 to 63 of a-z, 0-9 and -", value=name[:64]) from None
    return rate_name(names["tenant"], names["key"]), names["holder"]


_PATH = "/v1/resources/{key}/permits/{holder}"
_NAMES = (
    Parameter("key", "The `rate_key` of the target.", Name, "path", required=True),
    Parameter("holder", "Your name for the permit.", Name, "path", required=True),
    Parameter("tenant", "The tenant of the key.", Name),
)

ROUTES = (
    Route(
        method="GET", path="/v1/resources", handler=status, name="list_resources", tag="resources", role="viewer",
        scope="tenant", about="The limits, and how much of each is used.", answers={200: list[ResourceUse]},
    ),
    Route(
        method="PUT", path=_PATH, handler=allocate, name="allocate_permit", tag="resources", role="operator",
        scope="tenant", about="Take a permit of a target, or renew it.", parameters=_NAMES, body=AllocationBody,
        body_required=False, answers={200: Allocation}, problems=(404, 409, 422, 503),
    ),
    Route(
        method="DELETE", path=_PATH, handler=release, name="release_permit", tag="resources", role="operator",
        scope="tenant", about="Give a permit back.", parameters=_NAMES, answers={200: Allocation}, problems=(404,),
    ),
)  # fmt: skip
