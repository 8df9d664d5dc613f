"""Valid input for each fuzz target, and corrupted input derived from it."""

import random

import msgspec

from gossip.member import MemberState
from gossip.messages import Ack, Nack, Ping, PingRequest, Sync
from node.config import config
from node.core.protocol import messages
from node.core.protocol.jobs import JobCounts, JobKey
from node.core.protocol.wire import WireBundle, WireJob
from node.mesh.membership.join_server import Hello, JoinRefusal, Welcome
from node.mesh.membership.roster_sync import EntryUpdate, RosterDigest
from node.security.roster import RosterEntry
from state import envelope
from state.envelope import Envelope, SegmentId, Writer
from tests.fuzz import facts
from tests.fuzz.damage import mutate_bytes, mutate_msgpack, mutate_value
from tests.fuzz.updates import HostileUpdates, KnownClocks
from tests.gossip.peers import ME, Peer

_KEY = JobKey("t", "0-submit", "shard", "0")
_JOB = WireJob(key=_KEY, tenant="t", spec=b"{}", token=(1, "a", 1), hints={"a": [1]}, letters=({"x": 1},))
_ENTRY = RosterEntry(public_key=b"a" * 40, name="n", gossip="h:1", bulk="[::1]:2", join="h:3")
_A = Peer("a")
_SPEC = {
    "name": "n",
    "mode": "range",
    "range": {"field": "t", "from": "2013-01-01", "to": "2013-02-01", "step": "month"},
    "source": {"plugin": "files", "path": "in.csv", "batch": 3},
    "sink": [{"plugin": "log"}],
    "limits": {"rate": "600/m", "timeout": "1h30m", "batch_bytes": "64KiB"},
    "retry": {"strategy": "fixed", "delay": "250ms"},
    "schedule": "*/5 * * * *",
    "timezone": "Europe/Zurich",
    "placement": {"nodes": ["berlin"]},
}
_AMOUNTS = [
    "250ms",
    "1h30m",
    "64MiB",
    "50/s",
    "600/m",
    "*/5 8-18 * * 1#2",
    "every 5m",
    "0 0 29 2 *",
    "Europe/Zurich",
]
_OPTIONS = [
    {"path": "in/*.csv", "delimiter": ";", "fields": ["a"], "types": {"a": "int"}},
    {"url": "https://h/x", "headers": {"a": {"secret": "S"}}, "paging": {"kind": "page", "parameter": "p"}},
    {"url": "mysql://h/d", "query": "select 1", "password": {"secret": "S"}, "key": "id"},
    {"path": "out", "compression": "gzip"},
]

VALID_INPUTS: dict[str, list[bytes]] = {
    "message": [
        messages.encode_message(sample)
        for sample in (
            messages.Envelopes([b"x"]),
            messages.StoredAck([(1, "a.1", 2)]),
            messages.Digest(b"x" * 16),
            messages.SlotDigests({1: b"12345678"}),
            messages.Heads({1: {"a.1": 2}}),
            messages.NodeInfo("n", {"r": (True, "f")}, {"a": "1"}, ["s"], {"l": "m"}, "h:1", "1.0", load={"x": 1.0}),
            messages.LeaseJobs([_JOB]),
            messages.LeaseBundle(WireBundle(_JOB, {_KEY: b"{}"})),
            messages.BundleSucceeded([_KEY], JobCounts(1, 1), (1, "a", 1)),
            messages.RevokeJobs([_KEY], (1, "a", 1)),
            messages.Rates([(_KEY, 2.5)], (1, "a", 1)),
            messages.Reports([], (1, 1)),
            messages.HeldJobs([_KEY]),
            messages.HeldJobsQuery(),
            messages.NodeInfoReceived(1, b"x" * 8),
            messages.Handover([1]),
            messages.ElectorateDigest(1, asks=True, versions=[b"x" * 8], settled=True, status_hash=b"y" * 8),
            messages.NameReply(messages.NameQuery(1, "eu", []), []),
            messages.RpcRequest(1, "list", {"a": [1]}),
            messages.RpcResponse(1, True, {"a": 1.5}),
        )
    ],
    "gossip": [
        _A.make_packet(Ping(1, ME), Ack(2), Nack(3), PingRequest(4, ME, "b:1")),
        _A.make_packet(_A.make_alive(), _A.make_suspect(), _A.make_dead(), _A.make_departed()),
        _A.make_packet(Sync(True, [_A.make_record(), Peer("b").make_record(MemberState.DEAD, 5)])),
    ],
    "envelopes": [envelope.encode_envelope(Envelope(1, SegmentId(3, Writer("a.1"), 1), Writer("a.1"), 1, b"\0\0"))],
    "hello": [
        msgspec.msgpack.encode(sample)
        for sample in (Hello(1, _ENTRY), Welcome(1, _ENTRY, [_ENTRY]), JoinRefusal("c", "m"))
    ],
    "rosters": [
        msgspec.msgpack.encode((1, [_ENTRY])),
        msgspec.msgpack.encode(RosterDigest((b"12345678",) * 16)),
        msgspec.msgpack.encode(EntryUpdate([_ENTRY], 3)),
    ],
    "spec": [msgspec.json.encode(_SPEC)],
    "amounts": [text.encode() for text in _AMOUNTS],
    "toml": [
        config.read_example_config().encode(),
        b'[node]\nname="n"\nweight=2\nlabels={a="b"}\n[roots.d]\npath="."\n[mesh]\nseeds=["h:1","[::1]"]\n',
    ],
    "options": [msgspec.json.encode(sample) for sample in _OPTIONS],
}


def draw_input(target: str, rng: random.Random) -> bytes:
    match target:
        case "update":
            hostile_update = HostileUpdates(rng).draw_update(KnownClocks(7, 0, 9, 1), b"e|a.1", b"value")
            return mutate_bytes(rng, hostile_update) if rng.random() < 0.3 else hostile_update
        case "fact":
            key, encoded = facts.draw_fact(rng, Writer("a.1"))
            return key[:1].encode() + encoded
        case "acceptance":
            return rng.randbytes(rng.randrange(400))
    valid = rng.choice(VALID_INPUTS[target])
    if rng.random() < 0.4:
        return mutate_bytes(rng, valid)
    match target:
        case "spec" | "options":
            return _corrupt_json(rng, valid)
        case "amounts":
            return rng.choice((b"-", b"", b"1e", b"9" * 400)) + mutate_bytes(rng, valid)
        case "toml":
            return _corrupt_toml_line(rng, valid)
        case "message" | "gossip":
            return valid[:1] + mutate_msgpack(rng, valid[1:])
    return mutate_msgpack(rng, valid)


def _corrupt_json(rng: random.Random, valid: bytes) -> bytes:
    corrupted = mutate_value(rng, msgspec.json.decode(valid))
    try:
        return msgspec.json.encode(corrupted)
    except (TypeError, ValueError, RecursionError, msgspec.MsgspecError):
        return mutate_bytes(rng, valid)


def _corrupt_toml_line(rng: random.Random, valid: bytes) -> bytes:
    """Return one key of the file with an unusual value."""
    lines = [line.lstrip(b"# ") for line in valid.splitlines()]
    keys = [at for at, line in enumerate(lines) if b"=" in line]
    at = rng.choice(keys)
    bad_values = (
        b"-1",
        b"1e999",
        b"nan",
        b'""',
        b"[]",
        b"{}",
        b"true",
        b'"\\ud7ff\\u0000"',
        b"[[[1]]]",
        b"1979-05-27",
        b"9" * 50,
    )
    name = lines[at].partition(b"=")[0]
    section = next((line for line in reversed(lines[:at]) if line.startswith(b"[")), b"")
    return section + b"\n" + name + b"= " + rng.choice(bad_values) + b"\n"
