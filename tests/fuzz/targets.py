"""Fuzz targets: each wraps a decoder of untrusted bytes, and must not raise.

A target catches only the error that the decoder documents. Any other error is a bug. The hypothesis tests and the
coverage-guided runs share these targets.
"""

import io
import random
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

import msgspec

from gossip.codec import Packet
from gossip.codec import decode_packet as gossip_unpack
from gossip.effects import Received, Tick
from gossip.errors import Malformed as GossipMalformed
from gossip.identity import NodeId
from node.config import config
from node.config.sources import ConfigError
from node.core.protocol import messages
from node.mesh.membership import join_server as joining
from node.mesh.membership.join_client import _decode_reply
from node.mesh.membership.roster_sync import RosterExchange
from node.security import join_tokens, roster
from node.security.access_tokens import AccessTokens
from node.spec import schedule, units
from node.spec.check import SpecChecker
from node.spec.problems import InvalidSpec
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.jsonl import JsonlSink
from plugins.http.source import HttpSource
from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.sql.reading.source import SqlSource
from state import envelope
from state import facts as model
from state.document import Document, MalformedUpdate, parse_update
from state.index import DECODE_ERRORS
from tests.fuzz.acceptance import LedgerTrial
from tests.gossip.peers import add_peers, make_swim
from tests.node.fake_plugins import make_spec_context, registry

Target = Callable[[bytes], None]


def message(data: bytes) -> None:
    try:
        decoded = messages.decode_message(data)
    except messages.BadMessage:
        return
    assert isinstance(decoded, messages.ReplicaMessage)


def gossip(data: bytes) -> None:
    """The codec, and the machine behind it."""
    try:
        assert isinstance(gossip_unpack(data), Packet)
    except GossipMalformed:
        pass
    swim = make_swim()
    add_peers(swim, "a", "b")
    swim.handle(Received(NodeId("a"), data), 1.0)
    swim.handle(Tick(), 60.0)


def envelopes(data: bytes) -> None:
    try:
        item = envelope.decode_envelope(data)
    except envelope.BadEnvelope:
        return
    assert envelope.decode_envelope(envelope.encode_envelope(item)) == item


def update(data: bytes) -> None:
    """The pre-pass and the document; what is taken can be encoded again."""
    document = Document(8)
    try:
        shape = parse_update(data)
    except MalformedUpdate:
        shape = None
    try:
        document.apply_update(data, author="a.1")
    except MalformedUpdate:
        assert len(document) == 0
        return
    assert shape is not None
    document._doc.get_update()


def fact(data: bytes) -> None:
    kind = chr(data[0]) if data else "?"
    try:
        model.decode_fact(f"{kind}|p|0|r|a.1", data[1:])
    except DECODE_ERRORS:
        return


def acceptance(data: bytes) -> None:
    """The bytes choose what the hostile authors do."""
    LedgerTrial(_ScriptedRandom(data)).run(4)


class _ScriptedRandom(random.Random):
    """A random generator that reads from given bytes first, so that a guided fuzzer controls each decision."""

    def __new__(cls, data: bytes) -> Self:
        return super().__new__(cls)

    def __init__(self, data: bytes) -> None:
        super().__init__(0)
        self._data = io.BytesIO(data)

    def random(self) -> float:
        return self.getrandbits(32) / 2**32

    def getrandbits(self, k: int, /) -> int:
        read = self._data.read(-(-k // 8))
        if not read:
            return super().getrandbits(k)
        return int.from_bytes(read, "little") & ((1 << k) - 1)


def hello(data: bytes) -> None:
    """What a join server does with a body, and a newcomer with the answer."""
    try:
        greeting = joining.decode_hello(data)
        greeting.entry.validate()
    except (*joining.DECODE_ERRORS, roster.BadRoster):
        pass
    try:
        _decode_reply(data)
    except joining.JoinFailed:
        pass


def rosters(data: bytes) -> None:
    for read in (roster.decode_roster, RosterExchange(roster.Roster(), shared_records=[AccessTokens()]).handle_message):
        try:
            read(data)
        except roster.BadRoster:
            pass
    try:
        join_tokens.parse_token(data.decode("latin-1"))
    except join_tokens.BadToken:
        pass


def spec(data: bytes) -> None:
    """A task's specification: canonical bytes that decode, or errors that each name where."""
    checker = SpecChecker(registry(), make_spec_context())
    try:
        checked = checker.check_line(data)
    except InvalidSpec as error:
        assert error.items
        assert all(item.message for item in error.items)
        return
    again = checker.check_line(checked.data)
    assert again.data == checked.data, "the canonical form is not canonical"


def amounts(data: bytes) -> None:
    """Durations, sizes, rates, schedules and time zones as text or number."""
    text: Any = data.decode("utf-8", "surrogateescape")
    calls: list[Callable[[Any], Any]] = [units.parse_duration, units.parse_size, units.parse_rate]
    texts: list[Callable[[Any], Any]] = [*calls, schedule.load_timezone, schedule.check_schedule]
    for call in texts:
        try:
            call(text)
        except ValueError as error:
            assert str(error)
    try:
        number = float(text)
    except ValueError:
        return
    for call in calls:
        try:
            assert call(number) >= 0
        except ValueError as error:
            assert str(error)


def toml(data: bytes) -> None:
    """node.toml, and the environment: every mistake with its place."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "node.toml"
        path.write_bytes(data)
        text = data.decode("utf-8", "replace").replace("\x00", "")
        for file, environ in ((path, {}), (None, {"COLLECT_NODE__NAME": text, "COLLECT_MESH__SEEDS": text})):
            try:
                config.load_config(file, environ, {}, cwd=Path(folder))
            except ConfigError as error:
                assert error.items
                assert all(item.where and item.message for item in error.items)


def options(data: bytes) -> None:
    """Options of plugins, as JSON objects."""
    try:
        value = msgspec.json.decode(data)
    except (ValueError, RecursionError):
        return
    if not isinstance(value, dict):
        return
    for plugin in (CsvSource, HttpSource, SqlSource, JsonlSink):
        try:
            decode_options(plugin.Options, value)
        except OptionErrors as error:
            assert error.problems
            assert all(problem.message for problem in error.problems)


TARGETS: dict[str, Target] = {
    target.__name__: target
    for target in (
        message,
        gossip,
        envelopes,
        update,
        fact,
        acceptance,
        hello,
        rosters,
        spec,
        amounts,
        toml,
        options,
    )
}


if __name__ == "__main__":
    print(*TARGETS)
