"""Planted bugs in membership."""

from collections.abc import Callable
from typing import Any

from gossip import claims
from gossip.claims import ClaimHandler
from gossip.contacts import Contacts
from gossip.local_member import LocalMember
from tests.sim.patching import Patch, wrap_attribute

MUTANTS: dict[str, Callable[[], list[Patch]]] = {}


def planted(change: Callable[[], list[Patch]]) -> Callable[[], list[Patch]]:
    MUTANTS[change.__name__.replace("_", "-")] = change
    return change


@planted
def contacts_are_forgotten() -> list[Patch]:
    """Dead members are never contacted again."""
    return [(Contacts, "pick_dead", lambda self: None)]


@planted
def accusations_are_borne() -> list[Patch]:
    """A node does not refute a suspicion about itself."""
    return [(LocalMember, "_refute_claim", lambda self, accused, now: None)]


@planted
def equal_incarnation_wins() -> list[Patch]:
    """An alive message with the same incarnation overrides a suspicion."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def alive(self: ClaimHandler, claim: Any, teller: Any, now: float) -> None:
            known = self._core.table.members.get(claim.id)
            if known is not None and known.incarnation == claim.incarnation and known.state != "alive":
                self._change_state(known, claim.incarnation, type(known.state)("alive"), now)
            real(self, claim, teller, now)

        return alive

    return [wrap_attribute(ClaimHandler, "apply_alive", wrap)]


@planted
def suspicions_never_end() -> list[Patch]:
    """A suspected member is never declared dead."""
    return [(ClaimHandler, "on_suspicion_expired", lambda self, about, now: None)]


@planted
def others_raise_incarnations() -> list[Patch]:
    """A node that declares a member dead also raises that member's incarnation."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def become(self: ClaimHandler, known: Any, incarnation: int, state: Any, now: float) -> None:
            real(self, known, incarnation + (state == "dead"), state, now)

        return become

    return [wrap_attribute(ClaimHandler, "_change_state", wrap)]


@planted
def old_claims_count() -> list[Patch]:
    """A claim about an earlier incarnation is accepted."""
    return [(claims, "is_newer_claim", lambda incarnation, state, known: state is not known.state)]


@planted
def new_life_is_not_news() -> list[Patch]:
    """Gossip does not report a member's restart if its state and address are unchanged."""
    return [
        (
            claims,
            "_is_unchanged",
            lambda known, member: known.state is member.state and known.address == member.address,
        )
    ]
