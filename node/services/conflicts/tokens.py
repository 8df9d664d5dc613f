"""Finds the tokens that a revoked token has created on a node that did not know of the revocation yet.

Such tokens stay valid, as those do that it had created earlier. But the admin who revoked it could not have seen them.
"""

from collections.abc import Iterable, Iterator

import msgspec

from collect_node.grouping import group_by
from node.base.calls import ChangeAuthor, CreatedToken
from node.security.roster import BadRoster
from node.security.shared_records import SharedRecords
from node.services.conflicts.log import (
    MAX_RECORD_BYTES,
    MAX_TIME_MS,
    RETENTION_MS,
    ConflictRecord,
    RecordedChange,
    derive_conflict_id,
)

MAX_KNOWN_TOKENS = 2000
"""The most tokens that a revocation names. If it knew of more, the others are listed needlessly."""
REVOKE_COMMANDS = {
    "access": "collect access revoke {token.id}",
    "join": "collect token withdraw {token.id}",
    "site": "collect sites revoke {token.name}",
}


class TokenEvent(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An access token has created another token, or was revoked.

    Attributes:
        token: The id of the access token.
        created: The new token, or None for a revocation.
        known: For a revocation, the ids of the tokens that the revoked one had created, as far as the node knew.

    """

    token: str
    author: ChangeAuthor
    created: CreatedToken | None = None
    known: tuple[str, ...] = ()

    @property
    def key(self) -> bytes:
        return msgspec.msgpack.encode((self.token, self.author, self.created))

    @property
    def kept_until(self) -> float:
        return (self.author.at_ms + RETENTION_MS) / 1000

    def merge(self, other: "TokenEvent") -> "TokenEvent":
        return max(self, other, key=lambda event: event.known)

    def validate(self, _now: float) -> None:
        """Raise BadRoster if a value is out of bounds."""
        if not 0 <= self.author.at_ms < MAX_TIME_MS or len(msgspec.msgpack.encode(self)) > MAX_RECORD_BYTES:
            raise BadRoster("the history of a token has a value out of bounds")


class TokenHistory(SharedRecords[TokenEvent]):
    """Which token has created which."""

    name = "token-history"
    label = "history of tokens"
    file = "token-history"
    record_type = TokenEvent
    max_records = 1 << 20

    def draft_revocation(self, token: str, author: ChangeAuthor) -> TokenEvent:
        events = self.list_records(author.at_ms / 1000)
        known = [event.created.id for event in events if event.token == token and event.created is not None]
        return TokenEvent(token=token, author=author, known=tuple(known[-MAX_KNOWN_TOKENS:]))


def find_token_conflicts(events: Iterable[TokenEvent]) -> Iterator[tuple[CreatedToken, ConflictRecord]]:
    """Yield each token that no revocation of its creator has known of, and the tokens that it has created in turn."""
    by_token = group_by(events, lambda event: event.token)
    for own_events in by_token.values():
        revocations = [event for event in own_events if event.created is None]
        if not revocations:
            continue

        seen = {token for revocation in revocations for token in revocation.known}
        pending = list(own_events)
        while pending:
            event = pending.pop()
            if event.created is not None and event.created.id not in seen:
                seen.add(event.created.id)
                pending += by_token.get(event.created.id, ())
                yield event.created, _describe_conflict(event.created, event.author, revocations[0])


def _describe_conflict(token: CreatedToken, author: ChangeAuthor, revocation: TokenEvent) -> ConflictRecord:
    return ConflictRecord(
        id=derive_conflict_id("token", token.id),
        kind="token",
        name=token.name,
        tenant=token.tenant,
        kept=RecordedChange(action=f"revoked the access token {revocation.token}", author=revocation.author),
        lost=RecordedChange(action=f"created the {token.kind} token {token.name}", author=author),
        remedy=REVOKE_COMMANDS.get(token.kind, "").format(token=token),
    )
