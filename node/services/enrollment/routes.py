"""/v1/join-tokens, /v1/join-key, /v1/nodes/{id}/revoke: which nodes may be members."""

from typing import Annotated

from aiohttp import web
from msgspec import Meta

from collect_node.schema.access import IssuedToken, JoinKey, JoinToken, Revocation
from node.api.request import Nothing, check_parameters, read_table
from node.api.response import json_answer
from node.api.route import Route, part
from node.problems import invalid
from node.security.join_tokens import MAX_LIFE, MAX_USES
from node.services.enrollment.admission import Admission
from node.spec.model import Section
from node.spec.problems import Problems

LEAST_LIFE = 1.0
Life = Annotated[
    float,
    Meta(
        description='Seconds, or text such as "2h" or "7d".',
        extra_json_schema={"minimum": LEAST_LIFE, "maximum": MAX_LIFE},
    ),
]


class TokenBody(Section):
    """How long the token is valid, and how many nodes it admits."""

    expires: Life = 3600.0
    uses: Annotated[int, Meta(ge=1, le=MAX_USES)] = 1


class RevokeBody(Section):
    """`keep_key`: do not rotate the mesh key. The revoked node knows that key and could use it to let others in."""

    keep_key: bool = False


async def issue(request: web.Request) -> web.Response:
    """The answer is the only place where the token is ever shown."""
    check_parameters(request)
    body, _ = await read_table(request, TokenBody)
    issued = await part(request, Admission).issue(uses=body.uses, life=_life(body.expires))
    return json_answer(issued, status=201, headers={"Location": f"/v1/join-tokens/{issued.id}"})


def _life(expires: float) -> float:
    if not LEAST_LIFE <= expires <= MAX_LIFE:
        problems = Problems()
        problems.add("/expires", f"must be from 1s to {MAX_LIFE // 86_400}d", value=expires)
        raise invalid(problems.items, "the request")
    return expires


async def tokens(request: web.Request) -> web.Response:
    """Includes tokens that expired less than a week ago."""
    check_parameters(request)
    return json_answer(await part(request, Admission).tokens())


async def withdraw(request: web.Request) -> web.Response:
    """The token admits no more nodes. Nodes that joined with it stay."""
    check_parameters(request)
    return json_answer(await part(request, Admission).withdraw(request.match_info["id"]))


async def rotate(request: web.Request) -> web.Response:
    """Members keep running, and offline members get the new key on return. Old key files and tokens stop working."""
    check_parameters(request)
    await read_table(request, Nothing)
    return json_answer(await part(request, Admission).rotate())


async def revoke(request: web.Request) -> web.Response:
    """Every live node closes its connections to the node within a second, and the node cannot rejoin. The mesh key
    is also rotated, unless `keep_key` is set.
    """
    check_parameters(request)
    body, _ = await read_table(request, RevokeBody)
    node = request.match_info["id"]
    return json_answer(await part(request, Admission).revoke(node, keep_key=body.keep_key))


async def readmit(request: web.Request) -> web.Response:
    check_parameters(request)
    await read_table(request, Nothing)
    return json_answer(await part(request, Admission).readmit(request.match_info["id"]))


async def revoked(request: web.Request) -> web.Response:
    check_parameters(request)
    return json_answer(await part(request, Admission).revoked())


ROUTES = (
    Route(
        method="POST",
        path="/v1/join-tokens",
        handler=issue,
        name="issue_join_token",
        about="Make a one-time token with which a new node joins.",
        tag="admission",
        role="admin",
        body=TokenBody,
        body_required=False,
        answers={201: IssuedToken},
        problems=(409, 422, 503),
    ),
    Route(
        method="GET",
        path="/v1/join-tokens",
        handler=tokens,
        name="list_join_tokens",
        about="The one-time tokens, without their secrets.",
        tag="admission",
        role="admin",
        answers={200: list[JoinToken]},
        problems=(503,),
    ),
    Route(
        method="DELETE",
        path="/v1/join-tokens/{id}",
        handler=withdraw,
        name="withdraw_join_token",
        about="Withdraw a one-time token.",
        tag="admission",
        role="admin",
        answers={200: JoinToken},
        problems=(404, 503),
    ),
    Route(
        method="POST",
        path="/v1/join-key/rotate",
        handler=rotate,
        name="rotate_join_key",
        about="Replace the key of the mesh.",
        tag="admission",
        role="admin",
        body=Nothing,
        body_required=False,
        answers={200: JoinKey},
        problems=(422, 503),
    ),
    Route(
        method="POST",
        path="/v1/nodes/{id}/revoke",
        handler=revoke,
        name="revoke_node",
        about="Shut a node out of the mesh.",
        tag="admission",
        role="admin",
        body=RevokeBody,
        body_required=False,
        answers={200: Revocation},
        problems=(404, 409, 422, 503),
    ),
    Route(
        method="POST",
        path="/v1/nodes/{id}/readmit",
        handler=readmit,
        name="readmit_node",
        about="Undo a revocation.",
        tag="admission",
        role="admin",
        body=Nothing,
        body_required=False,
        answers={200: Revocation},
        problems=(404, 409, 422, 503),
    ),
    Route(
        method="GET",
        path="/v1/revocations",
        handler=revoked,
        name="list_revocations",
        about="The nodes that are shut out.",
        tag="admission",
        role="admin",
        answers={200: list[Revocation]},
        problems=(),
    ),
)
