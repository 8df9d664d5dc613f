"""Join tokens, the join key, and revocations. Turns names into ids, and runs changes on the membership thread."""

from collections.abc import Callable, Coroutine
from typing import Any, Literal, TypeVar

from structlog import get_logger

from collect_node.schema.access import IssuedToken, JoinKey, JoinToken, Revocation
from gossip.identity import NodeId
from node.clock import wall_ms
from node.core.task_view import instant
from node.membership.enrollment import Enrollment
from node.membership.membership import Membership
from node.problems import refuse
from node.runtime.sharing import keep
from node.security.join_tokens import JoinTokenRecord
from node.security.keyring import KeyRing
from node.security.roster import BadRoster, Entry, Roster

T = TypeVar("T")

log = get_logger(__name__)


class Admission:
    """Admits nodes to the mesh and revokes them. `node`: an id, a unique id prefix, or a name."""

    def __init__(self, me: NodeId, membership: Membership, roster: Roster, ring: KeyRing) -> None:
        self._me, self._membership, self._roster, self._ring = me, membership, roster, ring

    async def issue(self, *, uses: int, life: float) -> IssuedToken:
        try:
            join_token, token = await self._keep(lambda enrollment: enrollment.issue(uses=uses, life=life))
        except BadRoster as error:
            raise refuse(409, "too-many-tokens", str(error)) from None
        log.info("a join token was made", token=join_token.id, uses=uses, life=life)
        shown = _shown(join_token)
        return IssuedToken(
            id=shown.id,
            state=shown.state,
            uses=shown.uses,
            used=shown.used,
            expires_at=shown.expires_at,
            issued_by=shown.issued_by,
            token=token.text(),
            command=f"collect-node --join {token.text()}",
        )

    async def tokens(self) -> list[JoinToken]:
        return [
            _shown(join_token) for join_token in await self._keep(lambda enrollment: enrollment.join_tokens())
        ]

    async def withdraw(self, token: str) -> JoinToken:
        join_token = await self._keep(lambda enrollment: enrollment.withdraw(token))
        if join_token is None:
            raise refuse(
                404, "not-found", f"there is no join token {token!r}; `collect token list` names them"
            )
        log.info("a join token was withdrawn", token=token)
        return _shown(join_token)

    async def rotate(self) -> JoinKey:
        key = await self._keep(lambda enrollment: enrollment.rotate())
        return JoinKey(mesh=key.mesh_id, generation=key.generation)

    async def revoke(self, node: str, *, keep_key: bool) -> Revocation:
        """Revoke first, then rotate the key, so that no member passes the new key to the revoked node."""
        entry = self._find(node, [entry for entry in self._roster.entries() if not entry.revoked])
        if entry.id == self._me:
            raise refuse(409, "oneself", "a node cannot shut itself out: ask another node to")
        await self._judge(entry.id, revoked=True)
        if not keep_key:
            await self._keep(lambda enrollment: enrollment.rotate())
        return self._verdict(self._roster.entry(entry.id) or entry)

    async def readmit(self, node: str) -> Revocation:
        entry = self._find(node, self._roster.revoked(), "revoked ")
        await self._judge(entry.id, revoked=False)
        return self._verdict(self._roster.entry(entry.id) or entry)

    async def revoked(self) -> list[Revocation]:
        return [self._verdict(entry) for entry in self._roster.revoked()]

    async def _judge(self, node: NodeId, *, revoked: bool) -> None:
        await self._keep(lambda enrollment: enrollment.judge(node, revoked=revoked))

    async def _keep(self, act: Callable[[Enrollment], Coroutine[Any, Any, T]]) -> T:
        return await keep(self._membership, act)

    def _verdict(self, entry: Entry) -> Revocation:
        return Revocation(
            node=entry.id, name=entry.name, revoked=entry.revoked, generation=self._ring.current.generation
        )

    def _find(self, ref: str, entries: list[Entry], kind: str = "") -> Entry:
        """Raises Refused 404, 409."""
        exact = [entry for entry in entries if entry.id == ref] or [e for e in entries if e.name == ref]
        found = exact or [entry for entry in entries if ref and entry.id.startswith(ref)]
        if not found:
            raise refuse(404, "not-found", f"there is no {kind}node {ref!r} on the roster of the mesh")
        if len(found) > 1:
            ids = ", ".join(entry.id for entry in found)
            raise refuse(409, "ambiguous", f"more than one node is called {ref!r}: give an id of {ids}")
        return found[0]


def _shown(join_token: JoinTokenRecord) -> JoinToken:
    return JoinToken(
        id=join_token.id,
        state=_state(join_token),
        uses=join_token.uses,
        used=[str(node) for node in join_token.order],
        expires_at=instant(join_token.expires * 1000),
        issued_by=join_token.issuer,
    )


def _state(join_token: JoinTokenRecord) -> Literal["open", "used", "expired", "withdrawn"]:
    if join_token.withdrawn:
        return "withdrawn"
    if len(join_token.used) >= join_token.uses:
        return "used"
    return "expired" if wall_ms() >= join_token.expires * 1000 else "open"
