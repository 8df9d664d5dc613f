"""A member keeps the fields of a shared record that only a later version knows."""

import itertools

import msgspec

from node.mesh.membership.roster_sync import encode_records
from node.security.access_tokens import VERIFIER_LENGTH, AccessTokenRecord, AccessTokens


class LaterRecord(AccessTokenRecord, frozen=True, array_like=True, kw_only=True):
    networks: tuple[str, ...] = ()


class LaterTokens(AccessTokens):
    record_type = LaterRecord


TOKEN = {"verifier": bytes(VERIFIER_LENGTH), "name": "anna", "role": "viewer", "created": 1}
LATER = LaterRecord(**TOKEN, networks=("10.1.0.0/16",))


def fill_store(store, *records):
    for record in records:
        store.merge_encoded_records(msgspec.msgpack.encode([record]), 2)
    return store


def test_a_record_is_saved_compared_and_sent_as_it_has_arrived(tmp_path):
    fill_store(AccessTokens(tmp_path / "access"), LATER).save()
    restarted = AccessTokens.load(tmp_path / "access", 2)
    assert restarted.compute_digest(2) == fill_store(LaterTokens(), LATER).compute_digest(2)
    [message] = encode_records(restarted, restarted.list_records(2))
    assert msgspec.msgpack.encode([LATER]) in message


def test_a_change_keeps_the_unknown_fields(tmp_path):
    store = fill_store(AccessTokens(tmp_path / "access"), LATER)
    store.merge_records([AccessTokenRecord(**TOKEN, withdrawn=True)], 2)
    store.save()
    assert LaterTokens.load(tmp_path / "access", 2).list_records(2) == [msgspec.structs.replace(LATER, withdrawn=True)]


def test_members_agree_whatever_the_order_of_the_copies():
    newest = LaterRecord(**TOKEN, used=5, networks=("::1",))
    copies = [LATER, newest, AccessTokenRecord(**TOKEN, used=5), AccessTokenRecord(**TOKEN)]
    digests = {fill_store(AccessTokens(), *order).compute_digest(2) for order in itertools.permutations(copies)}
    assert digests == {fill_store(LaterTokens(), newest).compute_digest(2)}
