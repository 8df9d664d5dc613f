"""The sink on Apache's broker: transactions, fencing, partitions and the limits of topics."""

import asyncio
import uuid
from typing import Any

import pyarrow as pa
import pytest
from confluent_kafka import IsolationLevel, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec  # type: ignore[attr-defined]  # it is public, but not in __all__

from collect_node._plugin.changes import ChangeStep
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Columns,
    Permanent,
    Record,
    RecordsRefused,
    Retryable,
    RunSummary,
    TableError,
    WriterFenced,
)
from collect_node.plugin.testing import SinkTarget, check_sink
from plugins.kafka import sink as sink_module
from plugins.kafka.sink import KafkaSink, KafkaSinkOptions
from plugins.kafka.topics import TopicRules
from tests.plugins.kafka.consumers import decode_values, read_messages, wait_for_messages
from tests.plugins.kafka.destinations import Destination, commit_ids, destination
from tests.plugins.kafka.topics import TIMEOUT, ScratchTopic, build_config

__all__ = ["destination"]

JAVA_HASHES = {
    "21": -973932308,
    "foobar": -790332482,
    "a-little-bit-long-string": -985981536,
    "a-little-bit-longer-string": -1486304829,
    "lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8": -58897971,
    "abc": 479470107,
}
"""The murmur2 vectors of `UtilsTest` in Apache Kafka."""


def read_settled_values(broker: str, topic: str) -> list[Record]:
    """Wait until the markers of all transactions have reached the only partition."""
    partition = TopicPartition(topic, 0)
    request = {partition: OffsetSpec.latest()}  # type: ignore[no-untyped-call]
    with AdminClient(build_config(broker)) as admin:
        while topic in admin.list_topics(timeout=TIMEOUT).topics:
            levels = (IsolationLevel.READ_UNCOMMITTED, IsolationLevel.READ_COMMITTED)
            futures = [admin.list_offsets(request, isolation_level=level)[partition] for level in levels]
            if len({future.result(TIMEOUT).offset for future in futures}) == 1:
                break
    return decode_values(read_messages(broker, topic))


async def test_the_contract(kafka: str) -> None:
    def make_target(name: str) -> SinkTarget:
        topic = f"{name}-{uuid.uuid4().hex[:8]}"
        options = KafkaSinkOptions(url=kafka, topic=topic)
        return SinkTarget(options=options, stored=lambda: read_settled_values(kafka, topic))

    await check_sink(KafkaSink, make_target, seeds=2)


async def test_a_key_goes_to_the_partition_that_java_chooses(destination: Destination) -> None:
    sink, _ = await destination.open_sink({"partitions": 7}, key=["id"], mode="upsert")
    await commit_ids(sink, None, 1, [21, *JAVA_HASHES])
    messages = wait_for_messages(destination.broker, destination.topic, len(JAVA_HASHES) + 1)
    assert {(message.key(), message.partition()) for message in messages} == {
        (key.encode(), (value & 0x7FFFFFFF) % 7) for key, value in JAVA_HASHES.items()
    }


@pytest.mark.core
async def test_a_stale_writer_writes_nothing_and_leaves_its_successor_alone(destination: Destination) -> None:
    stale, _ = await destination.open_sink()
    await commit_ids(stale, None, 2)
    late, _ = await destination.open_sink()  # frozen before its first commit
    successor, _ = await destination.open_sink()
    await commit_ids(successor, 2, 4)
    for sink in (stale, late):
        with pytest.raises(WriterFenced) as fenced:
            await commit_ids(sink, 2, 9, ["stale"])
        assert fenced.value.position == 4
    await commit_ids(successor, 4, 6)
    assert destination.read_ids(6) == [*range(6)]


async def test_a_writer_that_froze_within_its_commit_is_aborted(destination: Destination) -> None:
    """Its messages and its position are in the log. The broker itself would abort them only after a minute."""
    frozen, _ = await destination.open_sink()
    await commit_ids(frozen, None, 2)
    writer: Any = frozen._writer
    await_call = writer._await_call
    is_frozen = asyncio.Event()
    may_wake = asyncio.Event()

    async def freeze(function: Any) -> None:
        assert await asyncio.to_thread(writer._producer.flush, TIMEOUT) == 0
        is_frozen.set()
        await may_wake.wait()
        await await_call(function)

    writer._await_call = freeze
    commit = asyncio.create_task(commit_ids(frozen, 2, 9, ["stale"]))
    await is_frozen.wait()
    await destination.open_sink(task=f"{destination.topic}-other")  # other tasks need not wait
    successor, position = await destination.open_sink()
    assert position == 2
    may_wake.set()
    with pytest.raises(Retryable, match="another node has taken over"):
        await commit
    await commit_ids(successor, 2, 4)
    assert destination.read_ids(4) == [*range(4)]


async def test_changes_that_were_sent_before_their_checkpoint_commit_with_it(
    destination: Destination, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sink_module, "MAX_TRANSACTION_BYTES", 1000)
    monkeypatch.setattr(sink_module, "MAX_ENCODED_CHANGES", 7)
    records = [{"id": number, "_change": "insert" if number % 3 else "delete"} for number in range(100)]
    killed, _ = await destination.open_sink(changes=True)
    await killed.write(Batch("", records, None, 1, change=ChangeStep()))
    assert len(killed._pending) < 2
    sink, position = await destination.open_sink(changes=True)
    await sink.write(Batch("", records, position, 1, change=ChangeStep()))
    await sink.write(Batch("", Columns(pa.Table.from_pylist(records)), 1, 2, change=ChangeStep()))
    await sink.commit(None, Checkpoint(2))
    assert destination.read_ids(200) == [*range(100)] * 2


async def test_a_run_cannot_write_after_a_full_refresh(destination: Destination) -> None:
    old, _ = await destination.open_sink()
    new, _ = await destination.open_sink(run="r02", generation=1)
    await commit_ids(new, None, 1)
    with pytest.raises(Permanent, match="run r01 was superseded by run r02"):
        await commit_ids(old, None, 1, ["old"])
    await commit_ids(new, 1, 2)
    assert destination.read_ids(2) == [0, 1]


async def test_a_run_has_a_gap_if_it_may_repeat_an_unfinished_one(destination: Destination) -> None:
    failed, _ = await destination.open_sink()
    await commit_ids(failed, None, 1)
    sink, _ = await destination.open_sink(run="r02")
    await sink.publish(RunSummary(task=destination.topic, run="r02"))
    await destination.open_sink(run="r03")
    (gap,) = destination.warnings
    assert gap.startswith("run r01 has ended early, so the messages that it has sent may be sent again")
    assert "repeated-run" in gap


async def test_old_runs_leave_the_state_and_cannot_repeat(
    destination: Destination, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sink_module, "KEPT_RUNS", 2)
    sink, _ = await destination.open_sink()
    await commit_ids(sink, None, 1)
    for number in range(1, 5):
        await sink.publish(RunSummary(task=destination.topic, run=f"r0{number}"))
    again, position = await destination.open_sink()
    assert (position, (await again.read_history(destination.topic)).run) == (None, "r04")
    with pytest.raises(Permanent, match="superseded"):
        await commit_ids(again, None, 1)


async def test_messages_that_the_topic_would_refuse_are_dead_letters(destination: Destination) -> None:
    config = {"max.message.bytes": 20_000, "cleanup.policy": "compact"}
    sink, _ = await destination.open_sink({"topic_config": config}, key=["id"], mode="upsert")
    noise = "".join(uuid.uuid4().hex for _ in range(700))
    fitting = [{"id": number, "text": noise[number : number + 19_800]} for number in range(20)]
    refused: list[Record] = [{"id": 20, "text": noise}, {"id": None}]
    with pytest.raises(RecordsRefused) as refusal:
        await sink.write(Batch("", [*fitting, *refused], None, 1))
    assert [(error.record, error.code) for error in refusal.value.errors] == [
        *zip(refused, ["too-large", "key"], strict=True)
    ]
    with pytest.raises(Permanent, match="a message has no key"):
        await sink.write(Batch("", refused[1:], None, 1, change=ChangeStep()))
    await sink.write(Batch("", fitting, None, 1))  # together they exceed the limit, which applies to batches too
    await sink.commit(None, Checkpoint(1))
    assert destination.read_ids(20) == [*range(20)]


async def test_a_large_change_is_refused_after_a_part_of_its_batch_was_sent(
    destination: Destination, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sink_module, "MAX_TRANSACTION_BYTES", 100)
    monkeypatch.setattr(sink_module, "MAX_ENCODED_CHANGES", 2)
    sink, _ = await destination.open_sink({"topic_config": {"max.message.bytes": 2000}}, changes=True)
    records = Columns(pa.table({"id": range(6), "text": ["", "", "", "x" * 2000, "", ""]}))
    await sink.write(Batch("", records, None, 1, change=ChangeStep(is_page=True)))
    with pytest.raises(RecordsRefused) as refusal:
        await sink.commit(None, Checkpoint(1))
    assert [error.record is records[3] for error in refusal.value.errors] == [True]
    await sink.commit(None, Checkpoint(1))
    assert destination.read_ids(5) == [0, 1, 2, 4, 5]


async def test_a_limit_that_was_lowered_meanwhile_stops_no_table(destination: Destination) -> None:
    sink, _ = await destination.open_sink({"topic_config": {"max.message.bytes": 1000}}, changes=True)
    await commit_ids(sink, None, 1)
    sink._rules[destination.topic] = TopicRules()
    with pytest.raises(Retryable, match="have changed"):
        await commit_ids(sink, 1, 2, [[uuid.uuid4().hex for _ in range(100)]])


async def test_a_refusal_of_the_broker_names_its_table(
    destination: Destination, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the right to read the settings of a topic, only the commit finds its limit."""
    monkeypatch.setattr(sink_module, "read_topic_rules", lambda *_: asyncio.sleep(0, TopicRules()))
    options = {"topic": "{stream}", "topic_config": {"max.message.bytes": 1000}}
    sink, _ = await destination.open_sink(options, changes=True)
    await sink.write(Batch(destination.topic, [{"id": [uuid.uuid4().hex for _ in range(100)]}], None, 1))
    with pytest.raises(TableError, match=f"^the topic {destination.topic} refuses a message: .* large; raise") as error:
        await sink.commit(None, Checkpoint(1))
    assert error.value.table == destination.topic
    assert (await destination.open_sink(options))[1] is None


async def test_two_tables_never_share_a_topic_by_accident(destination: Destination) -> None:
    sink, _ = await destination.open_sink({"topic": f"{destination.topic}.{{stream}}"})
    await sink.write(Batch("order items", [{"id": 1}], None, 1))
    with pytest.raises(Permanent, match=r"order items and order_items would share the topic \w+\.order_items"):
        await sink.write(Batch("order_items", [{"id": 1}], 1, 2))


async def test_a_deleted_topic_is_reported(destination: Destination) -> None:
    topic = ScratchTopic(destination.broker, name=destination.topic)
    sink, _ = await destination.open_sink()
    await commit_ids(sink, None, 1)
    await sink.shutdown()
    topic.delete()
    sink, _ = await destination.open_sink()
    await commit_ids(sink, 1, 2)
    assert [text.partition(",")[0] for text in destination.warnings] == [f"the topic {topic.name} was deleted"]


async def test_a_state_topic_that_expires_is_refused(destination: Destination) -> None:
    with pytest.raises(Permanent, match=r"has cleanup\.policy=delete, so the checkpoints in it would expire"):
        await destination.open_sink({"state_topic": ScratchTopic(destination.broker).name})
