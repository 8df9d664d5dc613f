"""What this node has promised and granted as a voter."""

from collections.abc import Iterable

import msgspec

from gossip.identity import NodeId
from node.core.protocol.leases import (
    EPOCH_FLOOR_NAME,
    LOCK_PREFIX,
    LeaseToken,
    Promise,
    VoteReply,
    VoteRequest,
    compute_lease_margin,
)


class Voter:
    """Grants or refuses majority leases as one voter, and remembers a `Promise` for each: its epoch and its holder.

    `changed` holds the promises that must be on disk before any answer leaves.
    """

    def __init__(self) -> None:
        self.promises: dict[str, Promise] = {}
        self._expires_at: dict[str, float] = {}
        self._last_granted: dict[str, tuple[NodeId, int]] = {}
        """Lease name -> the request that was granted last."""
        self.changed: dict[str, Promise] = {}

    def start(self, now: float) -> None:
        """Count every grant from now, because after a restart the time at which it was given is unknown."""
        for name, promise in self.promises.items():
            self._expires_at[name] = now + promise.ttl + compute_lease_margin(promise.ttl)

    def handle_request(self, sender: NodeId, request: VoteRequest, now: float) -> VoteReply:
        match request.kind:
            case "take":
                if granted := self._try_grant_lease(request, now):
                    self._last_granted[request.name] = (sender, request.round)
                return self._build_reply(request, now, ok=granted)
            case "undo":
                # Only if it was granted to this very request: a later one may have the same token.
                if self._last_granted.get(request.name) == (sender, request.round):
                    self._release_grant(request.name, request.token)
            case "release":
                self._release_grant(request.name, request.token)
        return self._build_reply(request, now, ok=True)

    def get_promised_epoch(self, name: str) -> int:
        """Return the epoch that a new token for this lease must exceed: the largest that this voter has promised.

        For a lock it is at least the largest epoch of all locks that `forget_idle_locks` has dropped, as it may be one
        of them.
        """
        bound = [self.promises.get(name), self.promises.get(EPOCH_FLOOR_NAME) if name.startswith(LOCK_PREFIX) else None]
        return max((promise.promised[0] for promise in bound if promise is not None), default=0)

    def forget_idle_locks(self, now: float, after: float) -> None:
        """Drop the promises of locks that have certainly been free for `after` seconds, to save memory.

        Their largest epoch is stored as a lower bound for all locks. Epochs therefore still only grow: every majority
        includes a voter that granted a lock's last token, and that voter knows either the token or such a bound.
        """
        idle = [
            promise
            for name, promise in self.promises.items()
            if name.startswith(LOCK_PREFIX) and now >= self._expires_at.setdefault(name, now) + after
        ]
        if not idle:
            return
        for promise in idle:
            del self.promises[promise.name], self._expires_at[promise.name]
            self._last_granted.pop(promise.name, None)
        floor = max(self.get_promised_epoch(LOCK_PREFIX), *(promise.promised[0] for promise in idle))
        self._store_promise(Promise(EPOCH_FLOOR_NAME, (floor, "", 0)))

    def _try_grant_lease(self, request: VoteRequest, now: float) -> bool:
        """Grant or renew a lease, and return whether that was possible.

        A new token needs an epoch above all promised ones, and no other writer may hold the lease.
        """
        promise = self.promises.get(request.name)
        grant = promise.grant if promise is not None else None
        renewed = grant == request.token
        if not renewed:
            if request.token[0] <= self.get_promised_epoch(request.name):
                return False
            if self._is_granted_to_other(request.name, request.token, now):
                return False

        # A renewal never shortens the grant.
        ttl = max(request.ttl, promise.ttl) if renewed and promise is not None else request.ttl
        self._store_promise(Promise(request.name, request.token, request.token, ttl, request.note))
        until = now + request.ttl + compute_lease_margin(request.ttl)
        self._expires_at[request.name] = max(until, self._expires_at.get(request.name, until)) if renewed else until
        return True

    def _store_promise(self, promise: Promise) -> None:
        if self.promises.get(promise.name) != promise:
            self.promises[promise.name] = self.changed[promise.name] = promise

    def _release_grant(self, name: str, token: LeaseToken) -> None:
        """Release a grant, in memory only. If a crash undoes that, the next node only waits longer for the lease."""
        promise = self.promises.get(name)
        if promise is not None and promise.grant == token:
            self.promises[name] = msgspec.structs.replace(promise, grant=None)

    def _build_reply(self, request: VoteRequest, now: float, *, ok: bool) -> VoteReply:
        if (promise := self.promises.get(request.name)) is None:
            return VoteReply(request.round, ok, self.get_promised_epoch(request.name))
        left = self._expires_at.get(request.name, now) - compute_lease_margin(promise.ttl) - now
        grant = promise.grant if left > 0 else None
        return VoteReply(request.round, ok, self.get_promised_epoch(request.name), grant, max(0.0, left), promise.note)

    def export_promises(self, now: float) -> list[Promise]:
        """Return the promises to send to another voter. The `ttl` of each grant is reduced to the time it has left.

        With the whole ttl, every change of electorate would revive the grants of former holders, and these would block
        the present holder.
        """
        exported = []
        for name, promise in self.promises.items():
            left = max(0.0, self._expires_at.get(name, now) - now)
            ttl = left / (1 + compute_lease_margin(1.0))  # the receiver adds the margin again
            exported.append(msgspec.structs.replace(promise, grant=promise.grant if left else None, ttl=ttl))
        return exported

    def drop_grants(self) -> None:
        """Drop all grants, but keep the promised epochs. A stopping node calls it once other voters have the grants.

        Otherwise its next start would count them as in force again.
        """
        self.promises = {name: Promise(name, promise.promised) for name, promise in self.promises.items()}
        self.changed.update(self.promises)

    def has_rival_grant(self, promises: Iterable[Promise], now: float) -> bool:
        """Check whether another voter has granted a lease that is granted to a different writer here."""
        return any(self._is_granted_to_other(remote.name, remote.grant, now) for remote in promises if remote.grant)

    def _is_granted_to_other(self, name: str, token: LeaseToken, now: float) -> bool:
        grant = self.promises[name].grant if name in self.promises else None
        # `[1:]` is the holder of a token, without the epoch.
        return grant is not None and grant[1:] != token[1:] and now < self._expires_at.get(name, now)

    def merge_promises(self, promises: Iterable[Promise], now: float) -> None:
        """Adopt the promises of another voter. Its grants count from now."""
        for remote in promises:
            local = self.promises.get(remote.name)
            if local is not None and local.grant is not None and now >= self._expires_at.get(remote.name, now):
                local = msgspec.structs.replace(local, grant=None)
            self._store_promise(_merge_promise(local, remote))
            if remote.grant is not None:
                until = now + remote.ttl + compute_lease_margin(remote.ttl)
                self._expires_at[remote.name] = max(until, self._expires_at.get(remote.name, until))


def _merge_promise(local: Promise | None, remote: Promise) -> Promise:
    """Merge two promises. If their grants went to different writers, either may have the majority. So nobody gets
    the lease until both have ended; a grant to the writer "" stands for that.
    """
    if local is None:
        return remote
    promised = max(local.promised, remote.promised)
    if local.grant is None or remote.grant is None:
        return msgspec.structs.replace(remote if local.grant is None else local, promised=promised)
    ttl = max(local.ttl, remote.ttl)
    if local.grant[1:] == remote.grant[1:]:
        return msgspec.structs.replace(local if local.grant >= remote.grant else remote, promised=promised, ttl=ttl)
    return Promise(local.name, promised, (promised[0], "", 0), ttl)
