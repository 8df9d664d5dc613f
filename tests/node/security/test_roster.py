import threading
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.identity import Boot, NodeId
from node.mesh.membership.roster_sync import RosterExchange
from node.security.roster import MAX_BOOT, MAX_ENTRIES, BadRoster, Roster, RosterEntry, decode_roster

KEYS = [bytes([65 + number]) * 40 for number in range(6)]
ADDRESSES = st.sampled_from(["", "a:1", "b:2"])
ENTRIES = st.builds(
    RosterEntry,
    public_key=st.sampled_from(KEYS),
    boot=st.integers(0, 3),
    name=st.sampled_from(["", "x", "y"]),
    gossip=ADDRESSES,
    bulk=ADDRESSES,
    join=ADDRESSES,
    revoked=st.booleans(),
    verdicts=st.integers(0, 3),
)
ENTRY_LISTS = st.lists(ENTRIES, max_size=12)


@pytest.mark.costly
@given(ENTRY_LISTS, ENTRY_LISTS, ENTRY_LISTS)
def test_merging_is_commutative_associative_idempotent(
    a: list[RosterEntry], b: list[RosterEntry], c: list[RosterEntry]
) -> None:
    def merge_and_encode(*parts: list[RosterEntry]) -> bytes:
        roster = Roster()
        for part in parts:
            roster.merge_entries(decode_roster(Roster(part).encode()))
        return roster.encode()

    assert merge_and_encode(a, b) == merge_and_encode(b, a)
    assert merge_and_encode(merge_entries(a, b), c) == merge_and_encode(a, merge_entries(b, c))
    assert merge_and_encode(a, b, a, b) == merge_and_encode(a, b)


def merge_entries(a: list[RosterEntry], b: list[RosterEntry]) -> list[RosterEntry]:
    return Roster([*a, *b]).list_entries()


@pytest.mark.costly
@given(ENTRY_LISTS)
def test_the_roster_matches_a_reference_model(entries: list[RosterEntry]) -> None:
    roster = Roster(entries)
    for key in KEYS:
        matching = [entry for entry in entries if entry.public_key == key]
        stored = roster.get_entry(RosterEntry(public_key=key).id)
        assert (stored is None) == (not matching)
        if stored is not None:
            assert stored.boot == max(entry.boot for entry in matching)
            verdicts = max(max(entry.verdicts, int(entry.revoked)) for entry in matching)
            assert (stored.verdicts, stored.revoked) == (verdicts, verdicts in (1, 3))
            assert (roster.find_admitted_node(key) == stored.id) == (not stored.revoked)
            assert (stored.id in roster.keys) == (not stored.revoked)


@pytest.mark.costly
@given(ENTRY_LISTS, ENTRY_LISTS)
def test_digests_are_equal_exactly_for_equal_rosters(a: list[RosterEntry], b: list[RosterEntry]) -> None:
    local, other = Roster(a), Roster(b)
    assert (local.compute_digest() == other.compute_digest()) == (local.encode() == other.encode())


@pytest.mark.costly
@given(ENTRY_LISTS, ENTRY_LISTS)
def test_an_exchange_makes_both_rosters_their_join(a: list[RosterEntry], b: list[RosterEntry]) -> None:
    local, other = Roster(a), Roster(b)
    wanted = Roster([*a, *b]).encode()
    sides = RosterExchange(local), RosterExchange(other)
    queue = [(1, sides[0].encode_digest())]
    steps = 0
    while queue:
        to, message = queue.pop(0)
        queue += [(1 - to, answer) for answer in sides[to].handle_message(message)[0]]
        steps += 1
        assert steps < 100, "the exchange must end"
    assert local.encode() == wanted
    assert other.encode() == wanted


@pytest.mark.costly
@given(ENTRY_LISTS)
def test_news_carry_the_changed_entries(entries: list[RosterEntry]) -> None:
    local, other = Roster(entries), Roster()
    for message in RosterExchange(local).encode_entries(local.view.entries):
        assert RosterExchange(other).handle_message(message)[0] == []
    assert other.encode() == local.encode()


@given(st.binary(max_size=200))
def test_nonsense_is_rejected_and_changes_nothing(data: bytes) -> None:
    roster = Roster([RosterEntry(public_key=KEYS[0])])
    before = roster.encode()
    for receive in (lambda data: roster.merge_entries(decode_roster(data)), RosterExchange(roster).handle_message):
        try:
            receive(data)
        except BadRoster:
            assert roster.encode() == before


@pytest.mark.parametrize(
    "entry",
    [
        RosterEntry(public_key=b"short"),
        RosterEntry(public_key=KEYS[0], boot=-1),
        RosterEntry(public_key=KEYS[0], boot=1 << 31),
        RosterEntry(public_key=KEYS[0], name="n" * 64),
        RosterEntry(public_key=KEYS[0], bulk="no address"),
        RosterEntry(public_key=KEYS[0], bulk="\N{SNOWMAN}" * 100 + ":1"),
        RosterEntry(public_key=KEYS[0], name="a\x1b[2J"),
        RosterEntry(public_key=b"\xff" * 40),
    ],
)
def test_bad_entries_are_refused_whole(entry: RosterEntry) -> None:
    roster = Roster()
    with pytest.raises(BadRoster):
        roster.merge_entries([RosterEntry(public_key=KEYS[1]), entry])
    assert roster.list_entries() == []


@pytest.mark.costly
def test_the_roster_and_its_messages_are_limited_in_size() -> None:
    roster = Roster(RosterEntry(public_key=b"%040d" % number) for number in range(MAX_ENTRIES))
    with pytest.raises(BadRoster, match="at most 4096"):
        roster.merge_entries([RosterEntry(public_key=KEYS[0])])
    assert all(
        len(message) < 64_000
        for message in RosterExchange(Roster()).handle_message(RosterExchange(roster).encode_digest())[0]
    )
    answers, _ = RosterExchange(roster).handle_message(RosterExchange(Roster()).encode_digest())
    assert answers
    assert max(len(answer) for answer in answers) < 64_000


@pytest.mark.costly
def test_large_buckets_and_lists_go_in_pieces() -> None:
    """Forged entries of one member made messages that were too large to send, and rosters were no longer compared."""
    address = "h" * 240 + ":1"
    large = [
        RosterEntry(public_key=b"%040d" % number, name="n" * 63, gossip=address, bulk=address, join=address)
        for number in range(MAX_ENTRIES - 1)
    ]
    local, other = Roster(large), Roster([RosterEntry(public_key=KEYS[0])])
    queue = [(1, RosterExchange(local).encode_digest()), (0, RosterExchange(other).encode_digest())]
    while queue:
        to, message = queue.pop()
        assert len(message) < 64_000
        queue += [(1 - to, answer) for answer in RosterExchange((local, other)[to]).handle_message(message)[0]]
    assert local.encode() == other.encode()
    assert len(other.list_entries()) == MAX_ENTRIES
    assert all(len(message) < 64_000 for message in RosterExchange(local).encode_entries(local.view.entries))


def test_entries_of_a_live_member_count_for_its_current_boot_only() -> None:
    """Another member could publish wrong addresses under the highest boot, and cut the member off."""
    victim, evil = RosterEntry(public_key=KEYS[0], boot=5, bulk="right:1"), RosterEntry(public_key=KEYS[1]).id
    forged = msgspec.structs.replace(victim, boot=MAX_BOOT - 1, bulk="wrong:1")
    roster = Roster([victim])
    live: dict[NodeId, Boot] = {victim.id: Boot(5)}
    here = RosterExchange(roster, get_boot=live.get)
    for message in RosterExchange(Roster([forged])).encode_entries([victim.id]):
        here.handle_message(message, evil)
    assert roster.list_entries() == [victim]
    assert here.merge_entries([forged.with_verdicts(1)], evil) == {victim.id}, "its verdicts count all the same"
    assert roster.list_entries() == [victim.with_verdicts(1)]
    assert here.merge_entries([msgspec.structs.replace(victim, boot=6, bulk="moved:1")], victim.id)
    assert roster.get_entry(victim.id) == msgspec.structs.replace(victim, boot=6, bulk="moved:1").with_verdicts(1)


def test_a_returning_member_replaces_entries_that_others_made_up() -> None:
    victim, evil = RosterEntry(public_key=KEYS[0], boot=5, bulk="right:1"), RosterEntry(public_key=KEYS[1]).id
    roster = Roster([victim])
    live: dict[NodeId, Boot] = {}
    here = RosterExchange(roster, get_boot=live.get)
    here.merge_entries([msgspec.structs.replace(victim, boot=MAX_BOOT - 1, bulk="wrong:1").with_verdicts(2)], evil)
    back = msgspec.structs.replace(victim, boot=6)
    assert not here.merge_entries([back], victim.id), "gossip does not know yet whether it speaks in that life"
    live[victim.id] = Boot(6)
    assert here.merge_entries([back], evil) == frozenset()
    assert here.merge_entries([back], victim.id) == {victim.id}
    assert roster.list_entries() == [back.with_verdicts(2)]


def test_a_stored_roster_is_read_again_and_damage_is_named(tmp_path: Path) -> None:
    path = tmp_path / "roster"
    roster = Roster.load(path)
    roster.merge_entries(RosterEntry(public_key=key) for key in KEYS)
    roster.save()
    assert Roster.load(path).encode() == roster.encode()
    assert path.stat().st_mode & 0o777 == 0o600
    assert [file.name for file in tmp_path.iterdir()] == ["roster"]
    path.write_bytes(path.read_bytes()[:-3])
    with pytest.raises(BadRoster, match=f"{path} is damaged"):
        Roster.load(path)


def test_an_old_entry_does_not_undo_a_revocation() -> None:
    notified: list[frozenset[NodeId]] = []
    entry = RosterEntry(public_key=KEYS[0], boot=1)
    roster = Roster([entry])
    unsubscribe = roster.subscribe(notified.append)
    assert roster.revoke_node(entry.id)
    assert not roster.revoke_node(entry.id)
    roster.merge_entries([RosterEntry(public_key=KEYS[0], boot=9)])
    assert roster.find_admitted_node(KEYS[0]) is None
    assert notified == [frozenset({entry.id})] * 2
    unsubscribe()
    roster.merge_entries([RosterEntry(public_key=KEYS[1])])
    assert len(notified) == 2
    assert [each.id for each in roster.list_revoked_entries()] == [entry.id]
    before = roster.encode()
    assert roster.set_node_revoked(entry.id, revoked=False)
    assert not roster.set_node_revoked(entry.id, revoked=False)
    assert roster.find_admitted_node(KEYS[0]) == entry.id
    roster.merge_entries(decode_roster(before))
    roster.merge_entries([RosterEntry(public_key=KEYS[0], revoked=True)])  # as a version without verdicts says it
    assert roster.find_admitted_node(KEYS[0]) == entry.id
    assert roster.revoke_node(entry.id)
    assert roster.find_admitted_node(KEYS[0]) is None
    assert not roster.revoke_node(NodeId("unknown"))


def test_a_roster_file_without_verdicts_is_read() -> None:
    old = [1, [[KEYS[0], 3, "n", "", "", "", True], [KEYS[1], 1, "m", "", "", "", False]]]
    roster = Roster()
    assert roster.merge_entries(decode_roster(msgspec.msgpack.encode(old)))
    assert [entry.public_key for entry in roster.list_revoked_entries()] == [KEYS[0]]
    assert roster.find_admitted_node(KEYS[1])


def test_readers_see_whole_states_while_others_write() -> None:
    roster, ended = Roster(), threading.Event()
    torn: list[object] = []

    def read() -> None:
        while not ended.is_set():
            view = roster.view
            if {entry.id for entry in view.entries.values()} != set(view.keys):
                torn.append(view)

    reader = threading.Thread(target=read)
    reader.start()
    writers = [
        threading.Thread(target=lambda base=base: [
            roster.merge_entries([RosterEntry(public_key=b"%040d" % (base + number))]) for number in range(100)
        ])
        for base in (0, 1000, 2000)
    ]  # fmt: skip
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    ended.set()
    reader.join()
    assert not torn
    assert len(roster.list_entries()) == 300
