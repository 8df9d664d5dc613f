"""Carries out an operator's decisions on who may join: join tokens, revocations and rotation of the cluster key.

Other parts of the node change their shared records through `share`.

Each change is saved on this node before the operator gets an answer, and is sent to all live members at once.
Members that are away receive it through the roster exchange when they return.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Protocol

from gossip.identity import NodeId
from node.membership.roster_sync import Spread
from node.security.join_tokens import JoinTokenRecord, JoinTokens, OneTimeToken
from node.security.keyring import KeyRing
from node.security.keys import ClusterKey
from node.security.roster import Entry, Roster
from node.security.shared_records import Commons, R


class Save(Protocol):
    def __call__(self) -> None:
        """Write roster, join tokens and cluster key to disk. Blocks."""


class Enrollment:
    """Used on the membership loop. `me`: the issuer of new tokens. `addresses`: join sockets for
    tokens, this node's first.
    """

    def __init__(
        self,
        me: NodeId,
        *,
        ring: KeyRing,
        roster: Roster,
        join_tokens: JoinTokens,
        spread: Spread,
        addresses: Callable[[], Sequence[str]],
        save: Save,
    ) -> None:
        self._me = me
        self._ring, self._roster, self._join_tokens, self._spread = ring, roster, join_tokens, spread
        self._addresses = addresses
        self._save = save

    async def share(self, commons: Commons[R], *records: R) -> None:
        """Change records on all live members, then save them here."""
        commons.join(records, time.time())
        self._spread.record_news(commons, *records)
        await asyncio.to_thread(self._save)

    async def issue(self, *, uses: int, life: float) -> tuple[JoinTokenRecord, OneTimeToken]:
        """Make a token that admits `uses` nodes within `life` seconds. Raises BadRoster if
        there are too many tokens.
        """
        join_token, secret = self._join_tokens.issue(uses=uses, life=life, issuer=self._me, now=time.time())
        await self.share(self._join_tokens, join_token)
        key = self._ring.current
        token = OneTimeToken(tuple(self._addresses()), secret, key.join_server.public, key.mesh_id)
        return join_token, token

    async def join_tokens(self) -> list[JoinTokenRecord]:
        return self._join_tokens.all(time.time())

    async def withdraw(self, id_: str) -> JoinTokenRecord | None:
        """Make a token invalid. Returns None if there is no such token."""
        join_token = self._join_tokens.withdraw(id_, time.time())
        if join_token is not None:
            await self.share(self._join_tokens, join_token)
        return join_token

    async def rotate(self) -> ClusterKey:
        """Make a new cluster key. All earlier join tokens stop working.

        One-time tokens name the join sockets' old key. They are withdrawn, so that no list shows them as valid.
        """
        key, now = self._ring.rotate(), time.time()
        withdrawn = [
            self._join_tokens.withdraw(join_token.id, now)
            for join_token in self._join_tokens.all(now)
            if join_token.good(now)
        ]
        await asyncio.to_thread(self._save)
        self._spread.key_news()
        self._spread.record_news(self._join_tokens, *filter(None, withdrawn))
        return key

    async def judge(self, node: NodeId, *, revoked: bool) -> Entry | None:
        """Revoke or readmit a member. Returns its entry, or None if it is not on the roster."""
        changed = self._roster.revoke(node) if revoked else self._roster.readmit(node)
        if changed:
            self._spread.news([node])
            await asyncio.to_thread(self._save)
        return self._roster.entry(node)
