"""Joining over a slow link: the number of round trips, the time limit, and one broken connection."""

import asyncio
import contextlib
import itertools

from node.base.address import split_address
from node.mesh.membership.join_client import JOIN_TIMEOUT, join_with_key
from tests.node.mesh.membership.join_harness import JoinServerHarness, make_entry
from tests.node.mesh.transport.kit import new_keys

SATELLITE_ROUND_TRIP = 0.8
"""In seconds."""


class Relay:
    """Passes connections on to an address; `turns` notes who of the two spoke, in order."""

    def __init__(self, address: str) -> None:
        self._host, self._port = split_address(address)
        self.connections = 0
        self.turns: list[str] = []
        self._writers: list[asyncio.StreamWriter] = []
        self._passing: list[asyncio.Task[None]] = []

    async def __call__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        answers, questions = await asyncio.open_connection(self._host, self._port)
        self._writers += [writer, questions]
        for who, source, sink in (("client", reader, questions), ("server", answers, writer)):
            self._passing.append(asyncio.create_task(self._forward(who, source, sink)))

    async def close(self) -> None:
        for writer in self._writers:
            writer.transport.abort()
        await asyncio.gather(*self._passing)

    async def _forward(self, who: str, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await source.read(1 << 16):
                self.turns.append(who)
                sink.write(data)

    def count_round_trips(self) -> int:
        """Count the round trips, including one for each TCP handshake."""
        return self.connections + sum(who == "client" for who, _ in itertools.groupby(self.turns))


class BreakingRelay(Relay):
    """The first connection on which the client speaks breaks right then."""

    broken = False

    async def _forward(self, who: str, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        if who == "client" and not self.broken and await source.read(1):
            self.broken = True
            for writer in self._writers:
                writer.transport.abort()
        else:
            await super()._forward(who, source, sink)


async def join_through_relay(kind: type[Relay]) -> Relay:
    """The relay after a hello that was answered."""
    with contextlib.ExitStack() as stack:
        member, keys = JoinServerHarness(stack), new_keys()
        relay = kind(member.server.bound_address)
        server = await asyncio.start_server(relay, "127.0.0.1", 0)
        with contextlib.closing(server):  # `async with` would wait for the connections of the relay
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            answer = await join_with_key(
                member.context, address, cluster=member.cluster, pair=keys.pair, me=make_entry(keys)
            )
        await relay.close()
    assert answer.server == make_entry(member.keys)
    return relay


async def test_a_hello_over_a_satellite_link_is_answered_in_time() -> None:
    relay = await join_through_relay(Relay)
    assert relay.count_round_trips() >= 5
    assert relay.count_round_trips() * SATELLITE_ROUND_TRIP < JOIN_TIMEOUT


async def test_a_connection_that_breaks_in_its_handshake_is_no_wrong_key() -> None:
    relay = await join_through_relay(BreakingRelay)
    assert isinstance(relay, BreakingRelay)
    assert relay.broken
