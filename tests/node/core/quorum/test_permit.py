"""An executor runs a job under its slot's lease only if the steward of that job has confirmed it."""

import msgspec

from gossip.identity import NodeId
from node.core.protocol import messages
from node.core.protocol.jobs import Job, JobKey
from node.core.quorum.permit import RunPermits
from state.replication.messages import Send

TTL = 5.0
TASK = "local-a10-6222l2gvbeql7000"
ONE, OTHER = NodeId("one"), NodeId("other")


def make_jobs(*shards: str) -> list[Job]:
    """Jobs of one task."""
    return [
        Job(key=JobKey(TASK, "run", "shard", shard), tenant="t", spec=b"{}", token=(1, "one", 1), pause=True)
        for shard in shards
    ]


def collect_requests(gate: RunPermits, now: float) -> dict[NodeId, messages.PermitRequest]:
    requests = {}
    for effect in gate.tick(now):
        assert isinstance(effect, Send)
        assert isinstance(effect.message, messages.PermitRequest)
        requests[effect.to] = effect.message
    return requests


def make_reply(ask: messages.PermitRequest, *not_leased: Job) -> messages.PermitReply:
    return messages.PermitReply(ask.stamp, dict.fromkeys(ask.slots, TTL), [job.key for job in not_leased])


def test_a_job_that_was_leased_elsewhere_does_not_start() -> None:
    kept, stray = make_jobs("p", "q")
    gate = RunPermits(TTL)
    gate.add(kept, ONE, 0.0)
    gate.add(stray, ONE, 0.0)
    ask = collect_requests(gate, 0.1)[ONE]
    assert ask.jobs == sorted((kept.key, stray.key))
    gate.handle_reply(ONE, make_reply(ask, stray), 0.2)
    assert gate.ready == [kept]
    assert gate.is_job_waiting(stray.key)


def test_a_permit_of_one_steward_does_not_cover_jobs_of_another() -> None:
    current, old = make_jobs("p", "q")
    gate = RunPermits(TTL)
    gate.add(current, ONE, 0.0)
    gate.add(old, OTHER, 0.0)
    gate.handle_reply(ONE, make_reply(collect_requests(gate, 0.1)[ONE]), 0.2)
    assert gate.ready == [current]


def test_a_reply_does_not_cover_jobs_added_after_the_request() -> None:
    first, late = make_jobs("p", "q")
    gate = RunPermits(TTL)
    gate.add(first, ONE, 0.0)
    ask = collect_requests(gate, 0.1)[ONE]
    gate.add(late, ONE, 0.2)
    gate.handle_reply(ONE, make_reply(ask), 0.3)
    assert gate.ready == [first]


def decode_fields(*fields: object) -> object:
    """The message with these fields, as it is decoded."""
    return messages.decode_message(bytes((messages.VERSION,)) + msgspec.msgpack.encode(fields))


def test_versions_that_do_not_name_jobs_are_understood() -> None:
    ask = decode_fields("PauseAsk", 1.5, [7])
    assert ask == messages.PermitRequest(1.5, [7], [])
    reply = decode_fields("PauseTold", 1.5, {7: 2.0})
    assert reply == messages.PermitReply(1.5, {7: 2.0}, [])
