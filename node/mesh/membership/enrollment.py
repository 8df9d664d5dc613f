"""Carries out an operator's decisions on who may join: join tokens, revocations and rotation of the cluster key.

Other parts of the node change their shared records through `share_records`.

Each change is saved on this node before the operator gets an answer, and is sent to all live members at once.
Members that are away receive it through the roster exchange when they return.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from gossip.identity import NodeId
from node.mesh.membership.roster_sync import RosterSync
from node.security.join_tokens import JoinTokenRecord, JoinTokens, OneTimeToken
from node.security.keyring import KeyRing
from node.security.keys import ClusterKey
from node.security.roster import Roster, RosterEntry
from node.security.shared_records import R, SharedRecords


@dataclass(frozen=True, eq=False)
class Enrollment:
    """Used on the membership loop. `me`: the issuer of new tokens.

    `addresses`: join sockets for tokens, this node's first. `save`: writes roster, records and cluster key; it blocks.
    """

    me: NodeId
    ring: KeyRing
    roster: Roster
    join_tokens: JoinTokens
    sync: RosterSync
    addresses: Callable[[], Sequence[str]]
    save: Callable[[], None]

    async def share_records(self, store: SharedRecords[R], *records: R) -> None:
        """Change records on all live members, then save them here."""
        store.merge_records(records, time.time())
        self.sync.broadcast_records(store, *records)
        await asyncio.to_thread(self.save)

    async def issue_token(self, *, uses: int, ttl: float) -> tuple[JoinTokenRecord, OneTimeToken]:
        """Make a token that admits `uses` nodes within `ttl` seconds. Raises BadRoster if there are too many tokens."""
        join_token, secret = self.join_tokens.issue_token(uses=uses, ttl=ttl, issuer=self.me, now=time.time())
        await self.share_records(self.join_tokens, join_token)
        key = self.ring.current
        return join_token, OneTimeToken(tuple(self.addresses()), secret, key.join_server.public, key.mesh_id)

    async def list_join_tokens(self) -> list[JoinTokenRecord]:
        return self.join_tokens.list_records(time.time())

    async def withdraw_token(self, id_: str) -> JoinTokenRecord | None:
        """Make a token invalid. Returns None if there is no such token."""
        join_token = self.join_tokens.withdraw_token(id_, time.time())
        if join_token is not None:
            await self.share_records(self.join_tokens, join_token)
        return join_token

    async def rotate_key(self) -> ClusterKey:
        """Make a new cluster key. All earlier join tokens stop working.

        One-time tokens name the join sockets' old key. They are withdrawn, so that no list shows them as valid.
        """
        key = self.ring.rotate_key()
        now = time.time()
        withdrawn = [
            self.join_tokens.withdraw_token(join_token.id, now)
            for join_token in self.join_tokens.list_records(now)
            if join_token.is_valid(now)
        ]
        await asyncio.to_thread(self.save)
        self.sync.broadcast_key()
        self.sync.broadcast_records(self.join_tokens, *filter(None, withdrawn))
        return key

    async def set_node_revoked(self, node: NodeId, *, revoked: bool) -> RosterEntry | None:
        """Revoke or readmit a member. Returns its entry, or None if it is not on the roster."""
        if self.roster.set_node_revoked(node, revoked=revoked):
            self.sync.broadcast_entries([node])
            await asyncio.to_thread(self.save)
        return self.roster.get_entry(node)
