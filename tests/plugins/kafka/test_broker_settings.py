"""The sink with other settings of the broker, the topic and the driver than the usual ones."""

import asyncio
import contextlib
import secrets
from pathlib import Path

import pytest

from collect_node.plugin import Permanent, Retryable
from plugins.kafka import state, transactions
from plugins.kafka.topics import TopicRules
from tests.plugins.kafka.destinations import Destination, commit_ids, destination
from tests.plugins.kafka.topics import ScratchTopic
from tests.support.servers import run_kafka

__all__ = ["destination"]


@pytest.mark.core
async def test_an_expiring_state_topic_is_refused_without_the_right_to_read_its_settings(
    destination: Destination, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state, "read_topic_rules", lambda *_: asyncio.sleep(0, TopicRules()))
    topic = ScratchTopic(destination.broker)
    options = {"state_topic": topic.name}
    sink, _ = await destination.open_sink(options)
    await commit_ids(sink, None, 2)
    assert (await destination.open_sink(options))[1] == 2

    topic.expire(0, 1)
    with pytest.raises(Permanent, match=r"has lost its oldest records.*cleanup\.policy=compact"):
        await destination.open_sink(options)


async def test_batches_fit_the_topic_whatever_size_the_url_gives_them(destination: Destination) -> None:
    """Random texts stay large when they are compressed."""
    texts = [secrets.token_urlsafe(1000) for _ in range(3000)]
    sink, _ = await destination.open_sink({"url": f"{destination.broker}?batch.size=5000000&linger.ms=300"})
    await commit_ids(sink, None, 1, texts)
    assert destination.read_ids(len(texts)) == texts


async def test_a_low_limit_for_transactions_is_named(destination: Destination, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(transactions._PRODUCER_CONFIG, "transaction.timeout.ms", 3_600_000)  # the limit is 15 minutes
    sink, _ = await destination.open_sink()
    with pytest.raises(Permanent, match=r"raise transaction\.max\.timeout\.ms"):
        await commit_ids(sink, None, 1)


async def test_a_refused_timestamp_names_the_clock(destination: Destination) -> None:
    sink, _ = await destination.open_sink({"topic_config": {"message.timestamp.before.max.ms": 0}})
    with pytest.raises(Retryable, match="correct the clock"):
        await commit_ids(sink, None, 1000)
    assert (await destination.open_sink())[1] is None


@pytest.mark.slow
async def test_a_single_broker_without_a_transaction_log_names_its_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """These are Kafka's defaults."""
    with run_kafka(tmp_path, "transaction.state.log.replication.factor=3", "transaction.state.log.min.isr=2") as url:
        async with contextlib.AsyncExitStack() as sinks:
            sink, _ = await Destination(url, sinks).open_sink()
            monkeypatch.setattr(transactions, "RESPONSE_TIMEOUT", 3)
            with pytest.raises(Retryable, match=r"transaction\.state\.log\.replication\.factor .* which is 1"):
                await commit_ids(sink, None, 1)
