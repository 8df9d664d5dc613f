"""False addresses do not keep a node from joining at the true ones."""

import asyncio
import contextlib
import random
from functools import partial

import pytest

from node.mesh.membership.join_client import (
    MAX_CONCURRENT_JOINS,
    MAX_RECORDED_FAILURES,
    MAX_UNTRUSTED_JOINS,
    JoinAttempts,
    JoinResult,
    join_with_key,
)
from node.mesh.membership.join_server import JoinHooks, JoinRecords, JoinServer
from node.security.join_tokens import JoinTokens
from node.security.keyring import KeyRing
from node.security.keys import generate_cluster_key
from node.security.roster import Roster, RosterEntry
from tests.node.mesh.transport.kit import new_keys, open_gated_context
from tests.support.waiting import NEVER, wait_until


async def test_a_flood_of_guessed_addresses_does_not_block_a_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Listeners that never answer, ports of another mesh, and one true member that was named by hand."""
    monkeypatch.setattr("node.mesh.membership.join_client.CONNECT_TIMEOUT", NEVER)
    monkeypatch.setattr("node.mesh.membership.join_client.join_with_key", partial(join_with_key, within=NEVER))
    hung: list[asyncio.StreamWriter] = []
    with contextlib.ExitStack() as stack:
        server = await asyncio.start_server(lambda _, writer: hung.append(writer), "127.0.0.1", 0)
        silent = server.sockets[0].getsockname()[1]
        me, member, foreign = new_keys(), new_keys(), new_keys()
        ring, met = KeyRing(generate_cluster_key()), list[JoinResult]()
        context = stack.enter_context(open_gated_context(Roster([RosterEntry(public_key=me.pair.public)])))
        doors = [
            JoinServer(context, bind="127.0.0.1:0", records=JoinRecords(key, Roster(), JoinTokens()))
            for key in (ring, KeyRing(generate_cluster_key()))
        ]
        for door, keys in zip(doors, (member, foreign), strict=True):
            stack.callback(door.close)
            entry = RosterEntry(public_key=keys.pair.public)
            door.start(
                JoinHooks(
                    me=lambda entry=entry: entry,  # type: ignore[misc]  # the entry of this turn
                    on_joined=lambda _: None,
                    on_redeemed=lambda _: None,
                    save=lambda: None,
                )
            )
        own_entry = RosterEntry(public_key=me.pair.public)
        introductions = JoinAttempts(
            context, ring, pair=me.pair, me=lambda: own_entry, rng=random.Random(1), on_met=met.append
        )
        for number in range(10_000):
            host = f"127.{number // 62_500}.{number // 250 % 250}.{number % 250 + 1}"
            introductions.try_join((f"{host}:{silent}",), untrusted=True)
            introductions.try_join((doors[1].bound_address,), untrusted=True)
        assert len(introductions._tasks) == MAX_UNTRUSTED_JOINS < MAX_CONCURRENT_JOINS
        introductions.try_join((doors[0].bound_address,))
        await wait_until(lambda: met)
        assert [answer.server.id for answer in met] == [member.id]
        assert len(introductions.failures) <= MAX_RECORDED_FAILURES
        await introductions.close()
        server.close()
        for writer in hung:
            writer.transport.abort()
        await asyncio.sleep(0)
