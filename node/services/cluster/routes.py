"""/v1/cluster: the mesh as this node sees it. /v1/nodes: control of nodes. /v1/plugins: the sources and sinks of
this node. /healthz and /readyz: probes.
"""

import asyncio

from aiohttp import web

from collect_node.schema.cluster import Cluster, Health, MeshHealth, MeshOverview, Node
from node.api.context import CALLER
from node.api.request import DrainBody, Nothing, check_parameters, read_table
from node.api.response import JSON, NDJSON, json_answer, list_answer
from node.api.route import Route, own_tenant, part
from node.runtime.health import NodeHealth
from node.services.cluster.nodes import Nodes
from node.services.cluster.tenant_view import TenantView
from plugins.registry import PluginInfo, Registry


async def _cluster(request: web.Request) -> Cluster:
    if (tenant := own_tenant(request)) is not None:
        return await part(request, TenantView).overview(tenant)
    return await part(request, Nodes).overview.cluster()


async def cluster(request: web.Request) -> web.Response:
    check_parameters(request)
    return json_answer(await _cluster(request))


async def overview(request: web.Request) -> web.Response:
    check_parameters(request)
    view, tenant = part(request, Nodes).overview, own_tenant(request)
    seen = view.overview() if tenant is None else part(request, TenantView).overview(tenant)
    found, behind = await asyncio.gather(seen, view.behind(tenant))
    found.behind = behind
    return json_answer(found)


async def health(request: web.Request) -> web.Response:
    """503 if some tasks cannot continue, so that a probe need not read the body."""
    check_parameters(request)
    found = (await _cluster(request)).health
    assert found is not None
    return json_answer(found, status=503 if found.state == "failing" else 200)


CLUSTER_ROUTES = (
    Route(
        method="GET",
        path="/v1/cluster",
        handler=cluster,
        name="read_cluster",
        about="Members, slots, tasks, throughput.",
        tag="mesh",
        role="viewer",
        scope="tenant",
        answers={200: Cluster},
    ),
    Route(
        method="GET",
        path="/v1/overview",
        handler=overview,
        name="read_overview",
        about="Like /v1/cluster, plus records per second for the last ten minutes and the tasks furthest behind.",
        tag="mesh",
        role="viewer",
        scope="tenant",
        answers={200: MeshOverview},
    ),
    Route(
        method="GET",
        path="/v1/health",
        handler=health,
        name="read_health",
        about="Mesh health: what is wrong, since when, what it means, and what to do.",
        tag="mesh",
        role="viewer",
        scope="tenant",
        answers={200: MeshHealth, 503: MeshHealth},
    ),
)


async def act(request: web.Request) -> web.Response:
    check_parameters(request)
    await read_table(request, Nothing)
    return json_answer(
        await part(request, Nodes).control(request.match_info["id"], request.match_info["action"])
    )


async def drain(request: web.Request) -> web.Response:
    check_parameters(request)
    body, _ = await read_table(request, DrainBody)
    action = "undrain" if body.cancel else "drain"
    return json_answer(await part(request, Nodes).control(request.match_info["id"], action))


async def forget(request: web.Request) -> web.Response:
    """Returns the node's state after the change."""
    check_parameters(request)
    return json_answer(await part(request, Nodes).forget(request.match_info["id"]))


NODES_ROUTES = (
    *(
        Route(
            method="POST",
            path="/v1/nodes/{id}/{action:" + action + "}",
            handler=act,
            name=f"{action}_node",
            about=about,
            tag="mesh",
            role="admin",
            body=Nothing,
            body_required=False,
            answers={200: Node},
            problems=(404, 409, 422, 503, 507),
        )
        for action, about in (
            (
                "pause",
                "The node takes no new shards; running shards stop at their next commit and continue elsewhere.",
            ),
            ("resume", "The node takes shards again."),
        )
    ),
    Route(
        method="POST",
        path="/v1/nodes/{id}/drain",
        handler=drain,
        name="drain_node",
        about="The node hands its slots, shards and data copies to others so that it can be stopped. `drain` in "
        "GET /v1/cluster shows the progress. `cancel` undoes the drain.",
        tag="mesh",
        role="admin",
        body=DrainBody,
        body_required=False,
        answers={200: Node},
        problems=(404, 409, 422, 503, 507),
    ),
    Route(
        method="DELETE",
        path="/v1/nodes/{id}",
        handler=forget,
        name="forget_node",
        about="A dead or departed node stops being a replica at once: others take over its copies, and it no longer "
        "counts toward lock majorities. If it returns, it joins afresh. Refused while the node is alive.",
        tag="mesh",
        role="admin",
        answers={200: Node},
        problems=(404, 409),
    ),
)


async def healthz(_: web.Request) -> web.Response:
    return json_answer(Health(status="ok"))


async def readyz(request: web.Request) -> web.Response:
    ready, reasons = part(request, NodeHealth).readiness()
    told = (
        reasons if CALLER in request and own_tenant(request) is None else []
    )  # the reasons name folders on the host
    health = Health(status="ready" if ready else "not ready", reasons=told)
    return json_answer(health, status=200 if ready else 503)


PROBES_ROUTES = (
    Route(
        method="GET",
        path="/healthz",
        handler=healthz,
        name="healthz",
        about="The process is alive.",
        tag="probes",
        answers={200: Health},
        open=True,
    ),
    Route(
        method="GET",
        path="/readyz",
        handler=readyz,
        name="readyz",
        about="The node takes work. If not, the answer is 503, and gives the reasons to a client with the token.",
        tag="probes",
        answers={200: Health, 503: Health},
        open=True,
    ),
)


async def plugins(request: web.Request) -> web.Response:
    check_parameters(request)
    return list_answer(request, part(request, Registry).describe())


PLUGINS_ROUTES = (
    Route(
        method="GET",
        path="/v1/plugins",
        handler=plugins,
        name="list_plugins",
        about="The plugins of this node.",
        tag="mesh",
        role="viewer",
        scope="shared",
        answers={200: list[PluginInfo]},
        answer_media=(JSON, NDJSON),
    ),
)


ROUTES = (*CLUSTER_ROUTES, *NODES_ROUTES, *PROBES_ROUTES, *PLUGINS_ROUTES)
