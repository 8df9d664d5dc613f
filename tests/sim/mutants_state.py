"""Planted bugs in ledgers, their merge rules, replication and the log."""

import hashlib
from collections.abc import Callable, Iterable
from typing import Any

from msgspec import structs

from gossip.versions import PROTOCOL
from node.core.machine import Core
from node.core.protocol.messages import StoredAck
from node.core.scheduling import pruning
from node.spec import edits
from state import document, merge
from state import facts as model
from state.entries import SubmissionFacts
from state.envelope import Writer, get_writer_boot, get_writer_node
from state.index import FactIndex
from state.ledger import Ledger
from state.replication import antientropy
from state.replication.messages import Resend, Send, WriteSettled
from state.replication.replicator import PendingWrite, Replicator
from state.storage import log
from tests.sim import node, workload
from tests.sim.patching import Patch, wrap_attribute

MUTANTS: dict[str, Callable[[], list[Patch]]] = {}


def planted(change: Callable[[], list[Patch]]) -> Callable[[], list[Patch]]:
    MUTANTS[change.__name__.replace("_", "-")] = change
    return change


# ---- durability


@planted
def acknowledge_before_fsync() -> list[Patch]:
    """A write counts as locally durable as soon as it is handed to the log."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def write(self: Replicator, slot: int, facts: Any, now: float, *, disks: int = 2) -> int:
            write_id: int = real(self, slot, facts, now, disks=disks)
            self._writes[write_id].locally_durable = True
            return write_id

        return write

    return [wrap_attribute(Replicator, "write", wrap)]


@planted
def acknowledge_before_replicate() -> list[Patch]:
    """The node's own disk counts as two copies."""
    return [(PendingWrite, "level", property(lambda self: 2 if self.locally_durable else 0))]


@planted
def stored_before_fsync() -> list[Patch]:
    """A replica sends Stored once it has applied an envelope, before the envelope is on disk."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def take(self: Replicator, sender: Any, items: list[bytes], now: float) -> None:
            real(self, sender, items, now)
            for _, to, names in self._waiting:
                if to is not None:
                    self._effects.append(Send(to, StoredAck(names)))

        return take

    return [wrap_attribute(Replicator, "_apply_envelopes", wrap)]


@planted
def relayed_is_not_logged() -> list[Patch]:
    """A replica applies and acknowledges the writes of other nodes, but does not log them."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def take(self: Replicator, sender: Any, items: list[bytes], now: float) -> None:
            before = len(self._pending)
            real(self, sender, items, now)
            del self._pending[before:]

        return take

    return [wrap_attribute(Replicator, "_apply_envelopes", wrap)]


@planted
def time_out_claims_two() -> list[Patch]:
    """A write that no other replica confirmed in time is reported as confirmed."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def settle(self: Replicator, write_id: int, write: Any, *, late: bool = False) -> None:
            real(self, write_id, write, late=late)
            if late:
                self._effects[-1] = WriteSettled(write_id, write.required_disks)

        return settle

    return [wrap_attribute(Replicator, "_try_settle", wrap)]


@planted
def torn_write_is_damage() -> list[Patch]:
    """A log record that was truncated by a crash keeps the node from starting."""
    return [(log._FileScanner, "has_torn_tail", lambda self: False)]


@planted
def boot_from_the_counter_alone() -> list[Patch]:
    """A restored data directory continues its boot counter from the value in the backup."""
    return [(node, "compute_boot_floor", lambda wall: 0)]


# ---- sequences and digests


@planted
def gaps_are_skipped() -> list[Patch]:
    """An envelope is accepted although an earlier one from its author is missing."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def apply(self: Ledger, envelope: Any) -> Any:
            if envelope.seq > self.heads.get(envelope.author, 0) + 1:
                self.heads[envelope.author] = envelope.seq - 1
            return real(self, envelope)

        return apply

    return [wrap_attribute(Ledger, "apply_envelope", wrap)]


@planted
def nothing_is_resent() -> list[Patch]:
    """A replica detects the envelopes that a peer lacks, but does not send them."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def compare(self: Replicator, sender: Any, slots: Any, *, answer: bool) -> None:
            real(self, sender, slots, answer=answer)
            self._effects = [effect for effect in self._effects if not isinstance(effect, Resend)]

        return compare

    return [wrap_attribute(Replicator, "_compare_heads", wrap)]


@planted
def first_of_a_range_is_not_resent() -> list[Patch]:
    """A resend begins one envelope too late."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def missing(mine: Any, theirs: Any) -> list[tuple[Writer, int, int]]:
            return [(author, first + 1, last) for author, first, last in real(mine, theirs)]

        return missing

    return [wrap_attribute(antientropy, "find_missing_ranges", wrap)]


@planted
def digests_are_ignored() -> list[Patch]:
    """A peer counts as in sync whatever its digest says."""
    return [(Replicator, "_compare_root", lambda self, sender, root, *, asks: self.synced.add(sender))]


@planted
def changes_stay_confirmed() -> list[Patch]:
    """A peer that was in sync once gets a digest only when it is its turn, whatever has changed since."""
    return [(Replicator, "_is_confirmed", lambda self, peer: peer in self.synced)]


@planted
def pushes_reach_everybody() -> list[Patch]:
    """A replica that receives a write assumes that the other replicas have received it too."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def take(self: Replicator, sender: Any, items: list[bytes], now: float) -> None:
            confirmed = list(filter(self._is_confirmed, self.sync_schedule.peers))
            real(self, sender, items, now)
            self._peer_roots.update({peer: self._shared_slots.get_root(peer) for peer in confirmed})

        return take

    return [wrap_attribute(Replicator, "_apply_envelopes", wrap)]


@planted
def hash_of_authors_alone() -> list[Patch]:
    """A slot's digest covers its authors, but not their sequence numbers."""

    def of(self: Ledger) -> bytes:
        return hashlib.blake2b(";".join(sorted(self.heads)).encode(), digest_size=8).digest()

    return [(Ledger, "hash", property(of))]


@planted
def strays_stay() -> list[Patch]:
    """A former replica of a slot never hands over the data that only it holds."""
    return [(Replicator, "_offer_strays", lambda self, peer: None)]


@planted
def client_id_is_reused() -> list[Patch]:
    """The CRDT documents of all nodes and boots share one client id."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def init(self: document.Document, client_id: int) -> None:
            real(self, 1)

        return init

    return [wrap_attribute(document.Document, "__init__", wrap)]


# ---- merge rules


@planted
def wishes_are_not_numbered() -> list[Patch]:
    """Every user request gets revision 1, whatever revisions already exist."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def wish(*arguments: Any, **named: Any) -> Any:
            submission, key, fact = real(*arguments, **named)
            return submission, key, structs.replace(fact, revision=1)

        return wish

    return [wrap_attribute(workload, "build_command_fact", wrap)]


@planted
def wishes_in_order_of_arrival() -> list[Patch]:
    """User requests apply in the order in which they reached a replica."""
    return [(merge, "_command_sort_key", lambda wish: 0)]


@planted
def wishes_by_wall_clock() -> list[Patch]:
    """User requests are ordered by wall clock, even if one was made in response to the other."""
    return [(merge, "_command_sort_key", lambda wish: (wish.at_ms, wish.revision, wish.kind))]


@planted
def resume_undoes_cancel() -> list[Patch]:
    """A resume undoes a cancel."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def compact(state: dict[str, Any], requests: Any, wish: Any) -> None:
            real(state, requests, wish)
            if wish.kind == "resume":
                state["cancelled_at"] = -1

        return compact

    return [wrap_attribute(merge, "_apply_command", wrap)]


@planted
def terminal_is_not_final() -> list[Patch]:
    """The fact with the larger token wins, even if it says running and another says succeeded."""

    def fact_of(facts: Any) -> Any:
        values: Iterable[Any] = facts.values() if hasattr(facts, "values") else facts
        return max(values, key=lambda fact: (fact.token, fact.finished_ms), default=None)

    return [(merge, "pick_run_fact", fact_of)]


@planted
def delete_is_forgotten_on_resume() -> list[Patch]:
    """Any user request after a delete brings the task back."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def compact(state: dict[str, Any], requests: Any, wish: Any) -> None:
            if wish.kind != "delete":
                state["deleted"] = False
            real(state, requests, wish)

        return compact

    return [wrap_attribute(merge, "_apply_command", wrap)]


@planted
def last_claim_heard_counts() -> list[Patch]:
    """The claim that arrived last decides the steward, instead of the largest claim."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def add(self: FactIndex, segment: Any, key: str, fact: Any) -> None:
            real(self, segment, key, fact)
            if isinstance(fact, model.StewardClaim):
                author = Writer(key.split("|")[1])
                self.claim = (fact.epoch, get_writer_node(author), get_writer_boot(author))

        return add

    return [wrap_attribute(FactIndex, "add", wrap)]


@planted
def early_facts_are_dropped() -> list[Patch]:
    """Facts that arrive before a task's spec are dropped when the spec arrives."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def index(self: FactIndex, segment: Any, key: str, name: str, part: Any) -> None:
            known = self.submissions.get(name)
            if known is not None and not known.parts:
                self.submissions[name] = SubmissionFacts(segment)
            real(self, segment, key, name, part)

        return index

    return [wrap_attribute(FactIndex, "_add_part", wrap)]


# ---- versions


@planted
def newer_kinds_go_to_everybody() -> list[Patch]:
    """An older node is sent kinds of messages that it does not know."""
    return [(Core, "get_peer_protocol", lambda self, node: PROTOCOL + 1)]


# ---- pruning


@planted
def summary_forgets_the_one_before() -> list[Patch]:
    """A summary of pruned runs drops what earlier summaries recorded."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def collected(work: Any, old: Any) -> Any:
            old.summaries = ()
            return real(work, old)

        return collected

    return [wrap_attribute(pruning, "_merge_carried_state", wrap)]


# ---- concurrent edits


@planted
def the_last_edit_wins_everything() -> list[Patch]:
    """Concurrent edits are not merged: the later one replaces the whole spec."""
    return [
        wrap_attribute(
            edits,
            "_merge_edits",
            lambda real: (
                lambda original, made: real(original, tuple(structs.replace(it, is_concurrent=False) for it in made))
            ),
        )
    ]


@planted
def masks_lose_with_their_edit() -> list[Patch]:
    """If two concurrent edits change the transforms, the masks of the losing one are gone."""
    return [(edits, "keep_masks", lambda winner, *_: winner), _forget_merges()]


@planted
def merged_specs_are_not_checked() -> list[Patch]:
    """Concurrent edits are merged even if the result is invalid."""
    return [(edits, "_find_new_error", lambda _merged, _sides: ""), _forget_merges()]


def _forget_merges() -> Patch:
    """Bypass the cache, which would carry results between worlds with and without a mutant."""
    return edits, "_merge_edits", edits._merge_edits.__wrapped__
