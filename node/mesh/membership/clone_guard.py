"""Decides which of two processes with one node key goes on. Pure: `clones` carries the challenges.

A process challenges each address at which its id may be running too: the origins of its data directory, addresses at
which discovery met its id, and, after a conflict in gossip, the address that the members have for it.

- The challenged process decides for both: the one with the shorter uptime stops. Uptime needs no correct clock, and
  continues through a change of address.
- A process recognises its own challenge, so reflecting or relaying it has no effect.
- Members take the later boot of a clone for a restart. So the original starts again, with a boot above it.
- If the members know a later boot that does not answer, the process starts again as well. It stops instead if that
  boot ran at an origin or at its own address: then its own directory is the copy.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import msgspec

MIN_INTERVAL = 2.0
MAX_INTERVAL = 30.0
"""Seconds between two rounds of challenges. Within these bounds, the interval is a tenth of the uptime."""
MAX_SUSPECTS = 8
SUSPECT_ROUNDS = 3


class ProcessReport(msgspec.Struct, frozen=True, array_like=True):
    """A challenge, or its answer, between two holders of one node key.

    `nonce`: random for each boot. `uptime`: seconds. `address`: of the sender's join socket.
    `shared_boot`: its boot, or 0 if it knows no other member. `yields`: the sender stops.
    """

    nonce: int
    uptime: float
    address: str
    shared_boot: int
    yields: bool


@dataclass(kw_only=True)
class CloneGuard:
    """The state of one boot. `online_since`: when the process first had a network, if ever.

    `origins`: join addresses on other hosts at which this data directory was used.

    The results, by priority: stop if `original` names the address of the process that goes on; stop if
    `superseded_by` names a boot; start again if `restart_above` does. In no case may the node say goodbye.
    """

    nonce: int
    boot: int
    online_since: float | None
    origins: Sequence[str] = ()
    has_peers: bool = False
    address: str = ""
    original: str = ""
    superseded_by: int = 0
    restart_above: int = 0
    conflicting_boot: int = 0
    _next_round_at: float = 0.0
    _suspects: dict[str, int] = field(default_factory=dict)  # rounds left
    _clone_nonces: set[int] = field(default_factory=set)

    @property
    def must_stop(self) -> bool:
        return bool(self.original or self.superseded_by)

    @property
    def has_result(self) -> bool:
        return self.must_stop or bool(self.restart_above)

    def on_member_met(self) -> None:
        """Challenge at once, since a partition may have healed."""
        self.has_peers = True
        self._next_round_at = 0.0

    def on_conflict(self, boot: int) -> None:
        """Record that gossip knows another process with this id."""
        self.conflicting_boot = max(self.conflicting_boot, boot)
        self._next_round_at = 0.0

    def suspect_address(self, address: str) -> None:
        if len(self._suspects) < MAX_SUSPECTS:
            self._suspects[address] = SUSPECT_ROUNDS
            self._next_round_at = 0.0

    def start_round(self, now: float, members: Iterable[str]) -> list[str]:
        """Return the addresses to challenge now. Also challenge those that the answers report for this id."""
        if self.online_since is None or self.has_result or now < self._next_round_at:
            return []
        self._next_round_at = now + min(max(MIN_INTERVAL, self._get_uptime(now) / 10), MAX_INTERVAL)
        addresses = {*self.origins, *self._suspects}
        if self.conflicting_boot:
            addresses.update(members)
        self._suspects = {address: rounds - 1 for address, rounds in self._suspects.items() if rounds > 1}
        return sorted(addresses - {self.address})

    def resolve_conflict(self, reports: Sequence[tuple[int, str]]) -> None:
        """End a round that began with a conflict. `reports`: the boot and address that each answer has for this id."""
        if not reports or self.has_result:
            return
        if self.conflicting_boot > self.boot:
            boot, address = max(reports)
            if boot > self.boot and address in (self.address, *self.origins) and not self._clone_nonces:
                self.superseded_by = self.conflicting_boot
            else:
                self.restart_above = self.conflicting_boot
        self.conflicting_boot = 0

    def build_report(self, now: float) -> ProcessReport:
        shared_boot = self.boot if self.has_peers else 0
        return ProcessReport(self.nonce, self._get_uptime(now), self.address, shared_boot, self.must_stop)

    def answer_challenge(self, report: ProcessReport, now: float) -> ProcessReport:
        self._settle_conflict(report, other_wins=report.uptime > self._get_uptime(now))
        return self.build_report(now)

    def handle_answer(self, report: ProcessReport) -> None:
        """Accept the other's decision. If two challenges crossed and each told the other to stop, the nonces decide."""
        self._settle_conflict(report, other_wins=report.nonce not in self._clone_nonces or report.nonce < self.nonce)

    def _settle_conflict(self, report: ProcessReport, *, other_wins: bool) -> None:
        if report.nonce == self.nonce:
            return
        if other_wins and not report.yields:
            self.original = report.address
            return
        self._clone_nonces.add(report.nonce)
        if report.shared_boot >= self.boot:
            self.restart_above = max(self.restart_above, report.shared_boot)

    def _get_uptime(self, now: float) -> float:
        return 0.0 if self.online_since is None else now - self.online_since
