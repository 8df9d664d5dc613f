"""Controls which nodes may be members: join tokens, the join key, and revocations.

The changes run on the membership thread, in `node.mesh.membership.enrollment`. A node is given by its id, a unique
prefix of its id, or its name.
"""

from collections.abc import Iterable
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from collect_node.schema.access import IssuedToken, JoinKey, JoinToken, Revocation
from collect_node.schema.tasks import ProblemItem
from node.api.context import Caller
from node.api.request import PathId
from node.api.response import Reply
from node.api.route import delete, get, post
from node.base.calls import CreatedToken
from node.base.clock import read_wall_ms
from node.base.logs import get_logger
from node.base.problems import build_not_found, build_refusal, build_validation_error
from node.core.task_view import format_timestamp
from node.runtime.sharing import run_enrollment
from node.security.join_tokens import MAX_TOKEN_TTL, MAX_USES, JoinTokenRecord
from node.security.roster import BadRoster, RosterEntry
from node.service import Metric, Service
from node.spec.model import RequestBody

log = get_logger(__name__)

MIN_LIFE = 1.0
Life = Annotated[
    float,
    Meta(
        description='Seconds, or text such as "2h" or "7d".',
        extra_json_schema={"minimum": MIN_LIFE, "maximum": MAX_TOKEN_TTL},
    ),
]


class TokenBody(RequestBody):
    """How long the token is valid, and how many nodes it admits."""

    expires: Life = 3600.0
    uses: Annotated[int, Meta(ge=1, le=MAX_USES)] = 1


class RevokeBody(RequestBody):
    """A request to revoke a node.

    `keep_key`: do not rotate the mesh key. The revoked node knows that key and could use it to let others in.
    """

    keep_key: bool = False


class EnrollmentService(Service):
    tag = "admission"

    async def collect_metrics(self) -> Iterable[Metric]:
        about = "Connections and messages from nodes that are not members."
        return [Metric("collect_strangers_refused_total", "counter", about, self.host.count_refused())]

    @post("/v1/join-tokens", role="admin", status=201, problems=(409, 503), destroys=False)
    async def issue_join_token(self, body: TokenBody, caller: Caller) -> Reply[IssuedToken]:
        """Create a one-time token with which a new node joins.

        The answer is the only place where the token is ever shown.
        """
        if not MIN_LIFE <= body.expires <= MAX_TOKEN_TTL:
            item = ProblemItem(
                pointer="/expires",
                message=f"must be from 1s to {MAX_TOKEN_TTL // 86_400}d",
                value=body.expires,
            )
            raise build_validation_error([item], "the request")
        try:
            record, token = await run_enrollment(
                self.host.membership, lambda enrollment: enrollment.issue_token(uses=body.uses, ttl=body.expires)
            )
        except BadRoster as error:
            raise build_refusal(409, "too-many-tokens", str(error)) from None
        await self.host.record_new_token(caller, CreatedToken("join", record.id, record.id))
        log.info("a join token was made", token=record.id, uses=body.uses, life=body.expires)
        fields = msgspec.structs.asdict(_describe_token(record))
        issued = IssuedToken(**fields, token=token.to_text(), command=f"collect-node --join {token.to_text()}")
        issued.warnings = await self.host.list_change_warnings()
        return Reply(issued, {"Location": f"/v1/join-tokens/{issued.id}"})

    @get("/v1/join-tokens", role="admin", problems=(503,))
    async def list_join_tokens(self) -> list[JoinToken]:
        """List the one-time tokens, without their secrets. Tokens that expired less than a week ago are included."""
        records = await run_enrollment(self.host.membership, lambda enrollment: enrollment.list_join_tokens())
        return list(map(_describe_token, records))

    @delete("/v1/join-tokens/{id}", role="admin", problems=(404, 503), destroys=False)
    async def withdraw_join_token(self, token: PathId) -> JoinToken:
        """Withdraw a one-time token, so that it admits no more nodes. Nodes that joined with it stay."""
        record = await run_enrollment(self.host.membership, lambda enrollment: enrollment.withdraw_token(token))
        if record is None:
            raise build_not_found(f"there is no join token {token!r}; `collect token list` names them")
        log.info("a join token was withdrawn", token=token)
        return msgspec.structs.replace(_describe_token(record), warnings=await self.host.list_change_warnings())

    @post("/v1/join-key/rotate", role="admin", problems=(503,), destroys=False)
    async def rotate_join_key(self) -> JoinKey:
        """Replace the key of the mesh.

        Members keep running, and offline members get the new key on return. Old key files and tokens stop working.
        """
        key = await run_enrollment(self.host.membership, lambda enrollment: enrollment.rotate_key())
        return JoinKey(mesh=key.mesh_id, generation=key.generation, warnings=await self.host.list_change_warnings())

    @post("/v1/nodes/{id}/revoke", role="admin", problems=(404, 409, 503), destroys=False)
    async def revoke_node(self, node: PathId, body: RevokeBody) -> Revocation:
        """Shut a node out of the mesh.

        Every live node closes its connections to the node within a second, and the node cannot rejoin. The mesh key
        is also rotated, unless `keep_key` is set.
        """
        entry = _find_roster_entry(node, [entry for entry in self.host.roster.list_entries() if not entry.revoked])
        if entry.id == self.host.core.me:
            raise build_refusal(409, "oneself", "a node cannot shut itself out: ask another node to")
        # Revoke before rotating, so that no member passes the new key to the revoked node.
        await run_enrollment(
            self.host.membership, lambda enrollment: enrollment.set_node_revoked(entry.id, revoked=True)
        )
        if not body.keep_key:
            await run_enrollment(self.host.membership, lambda enrollment: enrollment.rotate_key())
        return msgspec.structs.replace(
            self._describe_revocation(entry), warnings=await self.host.list_change_warnings()
        )

    @post("/v1/nodes/{id}/readmit", role="admin", problems=(404, 409, 503), destroys=False)
    async def readmit_node(self, node: PathId) -> Revocation:
        """Undo a revocation."""
        entry = _find_roster_entry(node, self.host.roster.list_revoked_entries(), "revoked ")
        await run_enrollment(
            self.host.membership, lambda enrollment: enrollment.set_node_revoked(entry.id, revoked=False)
        )
        return msgspec.structs.replace(
            self._describe_revocation(entry), warnings=await self.host.list_change_warnings()
        )

    @get("/v1/revocations", role="admin")
    async def list_revocations(self) -> list[Revocation]:
        """List the nodes that are shut out."""
        return list(map(self._describe_revocation, self.host.roster.list_revoked_entries()))

    def _describe_revocation(self, entry: RosterEntry) -> Revocation:
        entry = self.host.roster.get_entry(entry.id) or entry
        return Revocation(
            node=entry.id,
            name=entry.name,
            revoked=entry.revoked,
            generation=self.host.ring.current.generation,
        )


def _find_roster_entry(ref: str, entries: list[RosterEntry], kind: str = "") -> RosterEntry:
    """Find a node by id, name or id prefix. Raises Refused 404, 409."""
    by_id = [entry for entry in entries if entry.id == ref]
    by_name = [entry for entry in entries if entry.name == ref]
    by_prefix = [entry for entry in entries if ref and entry.id.startswith(ref)]
    matches = by_id or by_name or by_prefix
    if not matches:
        raise build_not_found(f"there is no {kind}node {ref!r} on the roster of the mesh")
    if len(matches) > 1:
        ids = ", ".join(entry.id for entry in matches)
        raise build_refusal(409, "ambiguous", f"more than one node is called {ref!r}: give an id of {ids}")
    return matches[0]


def _describe_token(join_token: JoinTokenRecord) -> JoinToken:
    return JoinToken(
        id=join_token.id,
        state=_derive_token_state(join_token),
        uses=join_token.uses,
        used=[str(node) for node in join_token.users_in_order],
        expires_at=format_timestamp(join_token.expires * 1000),
        issued_by=join_token.issuer,
    )


def _derive_token_state(join_token: JoinTokenRecord) -> Literal["open", "used", "expired", "withdrawn"]:
    if join_token.withdrawn:
        return "withdrawn"
    if len(join_token.used) >= join_token.uses:
        return "used"
    return "expired" if read_wall_ms() >= join_token.expires * 1000 else "open"
