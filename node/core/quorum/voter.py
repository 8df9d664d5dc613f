"""What this node has promised and granted as a voter."""

from collections.abc import Iterable

import msgspec

from gossip.identity import NodeId
from node.core.protocol.leases import FLOOR, LOCKS, NOBODY, Ask, LeaseToken, Promise, Told, margin


class Voter:
    """`changed`: promises that must be on disk before any answer leaves."""

    def __init__(self) -> None:
        self.promises: dict[str, Promise] = {}
        self._until: dict[str, float] = {}
        self._last: dict[str, tuple[NodeId, int]] = {}
        """Lease name -> the request that was granted last."""
        self.changed: dict[str, Promise] = {}

    def load(self, promise: Promise) -> None:
        self.promises[promise.name] = promise

    def start(self, now: float) -> None:
        """After a restart nobody knows when a grant was given, so it counts from now."""
        for name, promise in self.promises.items():
            self._until[name] = now + promise.ttl + margin(promise.ttl)

    def handle(self, sender: NodeId, ask: Ask, now: float) -> Told:
        match ask.kind:
            case "take":
                granted = self._take(ask, now)
                if granted:
                    self._last[ask.name] = (sender, ask.round)
                return self._told(ask, now, ok=granted)
            case "undo":
                # Only if it was granted to this very request: a later one may have the same token.
                if self._last.get(ask.name) == (sender, ask.round):
                    self._release(ask.name, ask.token)
            case "release":
                self._release(ask.name, ask.token)
        return self._told(ask, now, ok=True)

    def epoch(self, name: str) -> int:
        """The largest epoch that this voter has promised for the name, or may have promised if the lock was
        forgotten.
        """
        bound = [self.promises.get(name), self.promises.get(FLOOR) if name.startswith(LOCKS) else None]
        return max((promise.promised[0] for promise in bound if promise is not None), default=0)

    def forget(self, now: float, after: float) -> None:
        """Forget the locks that have certainly been free for `after` seconds.

        This is safe: every majority includes a voter that granted the lock's last token. That voter still knows the
        token, or has a floor that is not below it.
        """
        over = [
            promise
            for name, promise in self.promises.items()
            if name.startswith(LOCKS) and now >= self._until.setdefault(name, now) + after
        ]
        if not over:
            return
        for promise in over:
            del self.promises[promise.name], self._until[promise.name]
            self._last.pop(promise.name, None)
        floor = max(self.epoch(LOCKS), *(promise.promised[0] for promise in over))
        self._put(Promise(FLOOR, (floor, "", 0)))

    def _take(self, ask: Ask, now: float) -> bool:
        promise = self.promises.get(ask.name)
        grant = promise.grant if promise is not None else None
        renewed = grant == ask.token
        if not renewed:
            if ask.token[0] <= self.epoch(ask.name):
                return False
            if grant is not None and grant[1:] != ask.token[1:] and now < self._until.get(ask.name, now):
                return False
        ttl = max(ask.ttl, promise.ttl) if renewed and promise is not None else ask.ttl
        self._put(Promise(ask.name, ask.token, ask.token, ttl, ask.note))
        until = now + ask.ttl + margin(ask.ttl)
        self._until[ask.name] = max(until, self._until.get(ask.name, until)) if renewed else until
        return True

    def _put(self, promise: Promise) -> None:
        if self.promises.get(promise.name) != promise:
            self.promises[promise.name] = self.changed[promise.name] = promise

    def _release(self, name: str, token: LeaseToken) -> None:
        """The release is not written to disk. If a crash undoes it, the next node only waits longer for the lease."""
        promise = self.promises.get(name)
        if promise is not None and promise.grant == token:
            self.promises[name] = msgspec.structs.replace(promise, grant=None)

    def _told(self, ask: Ask, now: float, *, ok: bool) -> Told:
        promise = self.promises.get(ask.name)
        if promise is None:
            return Told(ask.round, ok, self.epoch(ask.name))
        left = self._until.get(ask.name, now) - margin(promise.ttl) - now
        grant = promise.grant if left > 0 else None
        return Told(ask.round, ok, self.epoch(ask.name), grant, max(0.0, left), promise.note)

    def merge(self, promises: Iterable[Promise], now: float) -> None:
        """Adopt the promises of another voter. Its grants count from now."""
        for theirs in promises:
            mine = self.promises.get(theirs.name)
            if mine is not None and mine.grant is not None and now >= self._until.get(theirs.name, now):
                mine = msgspec.structs.replace(mine, grant=None)
            merged = _merged(mine, theirs)
            self._put(merged)
            if theirs.grant is not None:
                until = now + theirs.ttl + margin(theirs.ttl)
                self._until[theirs.name] = max(until, self._until.get(theirs.name, until))


def _merged(mine: Promise | None, theirs: Promise) -> Promise:
    """If two grants went to different writers, either may have the majority. So nobody gets the lease until both have
    ended; a grant to the writer "" stands for that.
    """
    if mine is None:
        return theirs
    promised = max(mine.promised, theirs.promised)
    if mine.grant is None or theirs.grant is None:
        return msgspec.structs.replace(theirs if mine.grant is None else mine, promised=promised)
    ttl = max(mine.ttl, theirs.ttl)
    if mine.grant[1:] == theirs.grant[1:]:
        return msgspec.structs.replace(max(mine, theirs, key=_grant), promised=promised, ttl=ttl)
    return Promise(mine.name, promised, (promised[0], "", 0), ttl)


def _grant(promise: Promise) -> LeaseToken:
    return promise.grant or NOBODY
