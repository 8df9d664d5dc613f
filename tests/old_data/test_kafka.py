"""The Kafka sink continues the topics, checkpoints and identities of version 3.0.0."""

import json
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from msgspec.structs import replace

from collect_node._data.types import TEXT
from collect_node._plugin.changes import ChangeStep, TableOrigin
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Field,
    Schema,
)
from plugins.kafka.state import StoredPosition
from tests.node.commands.copy.conftest import COMMAND
from tests.plugins.kafka import events
from tests.plugins.kafka.consumers import wait_for_messages
from tests.plugins.kafka.destinations import Destination, destination
from tests.support.kafka_copies import _home, copy
from tests.support.kafka_feeds import ONCE, Feed, feed

__all__ = ["_home", "destination", "feed"]


async def test_a_topic_of_an_earlier_version_keeps_its_keys(destination: Destination) -> None:
    options = {"topic": "{stream}"}
    old, new = destination.topic, f"{destination.topic}-new"
    sink, _ = await destination.open_sink(options, changes=True)
    await sink.commit(None, Checkpoint(0))
    await sink._get_writer().commit(StoredPosition(position=1, topics=(old,)))
    origin = TableOrigin(system="postgresql", database="d", schema="s", table="t", key_defaults=(("id", "'a'::text"),))
    step = ChangeStep(key=("id",), origin=origin)
    batch = Batch("", [{"id": "b", "_change": "insert"}], None, None, schema=Schema((Field("id", TEXT),)), change=step)
    for _ in range(2):
        sink, position = await destination.open_sink(options, changes=True)
        for topic in (old, new):
            await sink.write(replace(batch, stream=topic))
        await sink.commit(position, Checkpoint(position + 1))
    for topic in (old, new):
        keys = [message.key() or b"" for message in wait_for_messages(destination.broker, topic, 2)]
        assert [b'"default":"a"' in key for key in keys] == [topic == new] * 2


@pytest.mark.parametrize("feed", ["postgresql"], indirect=True)
def test_each_prefix_is_a_copy_of_its_own(feed: Feed, tmp_path: Path) -> None:
    feed.create_table("t", "id int PRIMARY KEY")
    feed.database.run("INSERT INTO t VALUES (1)")
    as_version_3_0_0 = (
        "from node.commands.copy.follower import Follower; Follower._needs_own_name = lambda _: False; "
        "from node.execution.pipeline import sink_check as s; from msgspec.structs import replace; "
        "encode = s.encode_identity; old = dict(row_filter=None, topic_prefix='', log=None, is_command=False); "
        "s.encode_identity = lambda identity: encode(replace(identity, **old)); "
        f"import runpy; runpy.run_path({COMMAND[0]!r}, run_name='__main__')"
    )
    subprocess.run([sys.executable, "-c", as_version_3_0_0, "copy", *feed.arguments, *ONCE], check=True)
    other = (*feed.arguments, *ONCE, f"--set=sink.topic_prefix=other{feed.prefix}")
    assert "to run beside it" in copy(*other, code=2)
    feed.send_changes("INSERT INTO t VALUES (2)")
    copy(*other)
    shutil.rmtree(tmp_path / "state")
    feed.send_changes("INSERT INTO t VALUES (3)")
    copy(*other)
    for start, expected in {"": "rcc", "other": "rrc"}.items():
        messages = events.wait_for_events(feed.broker, start + feed.name_topic("t"), 3)
        assert [json.loads(message.value or "")["payload"]["op"] for message in messages] == [*expected]
    copy(*other, "--save=other.toml")
    copy(*feed.arguments, *ONCE, "--save=first.toml")
    first, second = (tomllib.loads(Path(f"{name}.toml").read_text())["name"] for name in ("first", "other"))
    assert sorted(mark.name for mark in tmp_path.rglob("names/*")) == [first, second]
