"""`make bench ONLY=kafka`: the CPU time of `collect copy` into Kafka and out of it, on Apache's broker. Needs Java.

Changes go from PostgreSQL to Kafka, through Debezium and through `collect copy --follow` in turn. Both have their
default settings, so each message carries its schema. Only the last round counts, because the others warm up the JVM.

Messages go from Kafka to Parquet. The whole command counts, against a loop that only receives and decodes them.
The CPU time of PostgreSQL and of the broker is never counted.

It fails if a change costs more than `MAX_CHANGE_RATIO` times Debezium's CPU time, or a message more than
`MAX_MESSAGE_RATIO` times that of the loop. `ARGS="--part changes"` measures only one direction.
"""

import argparse
import contextlib
import hashlib
import os
import resource
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import duckdb
import msgspec
import psutil
from confluent_kafka import Consumer, Message, Producer, TopicPartition

from tests.bench.rates import describe_machine
from tests.interop.debezium import run_connect
from tests.node.commands.copy.conftest import COMMAND
from tests.plugins.kafka.topics import ScratchTopic, build_config
from tests.support.psql import create_database, run_psql
from tests.support.servers import run_kafka, run_postgresql

MAX_CHANGE_RATIO = 1.0
MAX_MESSAGE_RATIO = 3.0
TIMEOUT = 180.0
TRANSACTION_ROWS = 1000
TABLE = """
    CREATE TABLE orders (id int PRIMARY KEY, price numeric(9, 2), day date, seen timestamptz, note text);
    INSERT INTO orders VALUES (0, 12.5, '2024-01-02', now(), 'first')
"""
INSERT = """
    DO $$ BEGIN FOR low IN {first}..{last} BY {step} LOOP
        INSERT INTO orders SELECT n, n / 100.0, current_date, clock_timestamp(), md5(n::text)
        FROM generate_series(low, least(low + {step} - 1, {last})) n;
        COMMIT;
    END LOOP; END $$
"""


class Cost(NamedTuple):
    """`cpu`: microseconds for one record. `rate`: records a second. `memory`: megabytes; None if it is not measured."""

    cpu: float
    rate: float
    memory: float | None = None

    def print_row(self, name: str) -> None:
        memory = "" if self.memory is None else f"{self.memory:>8,.0f} MB"
        print(f"  {name:<24}{self.cpu:>8.1f} µs{self.rate:>12,.0f} /s{memory}", flush=True)


def open_consumer(broker: str, settings: dict[str, Any] | None = None) -> contextlib.closing[Consumer]:
    common = {"group.id": "bench", "enable.auto.commit": False, "fetch.queue.backoff.ms": 10}
    return contextlib.closing(Consumer(build_config(broker) | common | (settings or {})))


def read_row_id(message: Message) -> int:
    return int(msgspec.json.decode(message.key() or b"")["payload"]["id"])


def list_processes(process: psutil.Process) -> list[psutil.Process]:
    return [process, *process.children(recursive=True)]


def measure_cpu(process: psutil.Process) -> float:
    """Return the CPU seconds of a process and of all its children."""
    return sum(sum(member.cpu_times()[:4]) for member in list_processes(process))


def wait_for_row(broker: str, topic: str, row_id: int, check: Callable[[], None]) -> None:
    """Wait until the last message of the topic has this row. Reading all of them would slow down the writer."""
    deadline = time.monotonic() + TIMEOUT
    with open_consumer(broker, {"enable.partition.eof": True, "fetch.wait.max.ms": 10}) as consumer:
        while True:
            check()
            assert time.monotonic() < deadline, f"{topic} lacks the row {row_id}"
            time.sleep(0.1)
            _, end = consumer.get_watermark_offsets(TopicPartition(topic, 0), TIMEOUT)
            if end > row_id:
                consumer.assign([TopicPartition(topic, 0, max(0, end - 3))])  # transaction markers have offsets too
                while (message := consumer.poll(TIMEOUT)) is not None and message.error() is None:
                    if read_row_id(message) == row_id:
                        return


def measure_follower(
    process: psutil.Process,
    database: str,
    broker: str,
    topic: str,
    flags: argparse.Namespace,
    check: Callable[[], None],
) -> Cost:
    """Insert rows in several rounds, and return the cost of the last. `check` raises if the follower has failed."""
    wait_for_row(broker, topic, 0, check)
    for first in range(1, flags.rounds * flags.changes, flags.changes):
        last = first + flags.changes - 1
        began = time.monotonic()
        cpu = measure_cpu(process)
        run_psql(database, INSERT.format(first=first, last=last, step=TRANSACTION_ROWS))
        wait_for_row(broker, topic, last, check)
        seconds = time.monotonic() - began
        cpu = measure_cpu(process) - cpu
    memory = sum(member.memory_full_info().pss for member in list_processes(process))
    return Cost(cpu / flags.changes * 1e6, flags.changes / seconds, memory / 1e6)


def require_all_rows(broker: str, topic: str, count: int) -> None:
    with open_consumer(broker) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0)])
        for first in range(0, count, TRANSACTION_ROWS):
            wanted = range(first, min(count, first + TRANSACTION_ROWS))
            assert [*map(read_row_id, consumer.consume(len(wanted), TIMEOUT))] == [*wanted]


@contextlib.contextmanager
def follow_database(database: str, sink: str, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    with log.open("wb") as output:
        child = subprocess.Popen([*COMMAND, database, sink, "--follow", "--keep-slot"], stdout=output, stderr=output)
    try:
        yield child
    finally:
        child.send_signal(signal.SIGINT)
        child.wait(TIMEOUT)


def compare_changes(postgresql: str, broker: str, folder: Path, flags: argparse.Namespace) -> float:
    """Return our CPU time for a change over that of Debezium."""
    print(f"a change of five columns from PostgreSQL to Kafka; {flags.changes:,} in round {flags.rounds}")
    database = create_database(postgresql, TABLE)
    with run_connect(folder, broker.removeprefix("kafka://")) as connect:
        topic = ScratchTopic(broker, name="theirs.public.orders").name
        connect.follow_database(database, "theirs")
        theirs = measure_follower(connect.process, database, broker, topic, flags, lambda: None)
        connect.check_connectors()
    theirs.print_row("Debezium")
    database = create_database(postgresql, TABLE)
    log = folder / "follow.log"
    topic = ScratchTopic(broker, name="ours.public.orders").name
    with follow_database(database, f"{broker}/ours.public.{{stream}}", log) as child:

        def check() -> None:
            assert child.poll() is None, log.read_text()

        ours = measure_follower(psutil.Process(child.pid), database, broker, topic, flags, check)
    require_all_rows(broker, topic, flags.rounds * flags.changes + 1)
    ours.print_row("collect copy --follow")
    return ours.cpu / theirs.cpu


def fill_topic(topic: ScratchTopic, count: int) -> None:
    with Producer(topic.config | {"enable.idempotence": True, "linger.ms": 50}) as producer:
        for number in range(count):
            note = hashlib.md5(b"%d" % number).hexdigest()
            row = {"id": number, "price": number / 100, "day": "2024-01-02", "seen": "2024-01-02T03:04:05Z"}
            producer.produce(topic.name, msgspec.json.encode(row | {"note": note}), b"%d" % number)
            if number % 50_000 == 0:
                producer.flush()


def measure_bare_loop(broker: str, topic: ScratchTopic, count: int) -> Cost:
    decode = msgspec.json.Decoder().decode
    with open_consumer(broker) as consumer:
        began = time.monotonic()
        cpu = time.process_time()
        consumer.assign([TopicPartition(topic.name, partition, 0) for partition in range(topic.partitions)])
        remaining = count
        while remaining:
            for message in (messages := consumer.consume(min(remaining, 2000), TIMEOUT)):
                decode(message.value() or b"")
            remaining -= len(messages)
        return Cost((time.process_time() - cpu) / count * 1e6, count / (time.monotonic() - began))


def measure_copy(topic: ScratchTopic, count: int, output: Path) -> Cost:
    began = time.monotonic()
    cpu = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    subprocess.run([*COMMAND, topic.url, f"{output}/"], check=True, capture_output=True)
    cpu = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - cpu
    seconds = time.monotonic() - began
    with duckdb.connect() as db:
        counts = db.execute(f"SELECT count(*), count(DISTINCT id) FROM '{output}/{topic.name}/*.parquet'").fetchone()
    assert counts == (count, count)
    return Cost(cpu / count * 1e6, count / seconds)


def compare_messages(broker: str, folder: Path, count: int) -> float:
    """Return our CPU time for a message over that of the loop. The better of two attempts counts."""
    print(f"a JSON message of five fields from Kafka to Parquet; {count:,} in four partitions")
    topic = ScratchTopic(broker, 4)
    fill_topic(topic, count)
    attempts = [(measure_bare_loop(broker, topic, count), measure_copy(topic, count, folder / name)) for name in "ab"]
    loop, ours = map(min, zip(*attempts, strict=True))
    loop.print_row("receive and decode")
    ours.print_row("collect copy")
    return float(ours.cpu / loop.cpu)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--changes", type=int, default=50_000, help="of each round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--messages", type=int, default=2_000_000)
    parser.add_argument("--part", choices=["changes", "messages"], help="measure only this figure")
    flags = parser.parse_args()
    print(describe_machine())
    figures = []
    with contextlib.ExitStack() as stack:
        folders = [Path(stack.enter_context(tempfile.TemporaryDirectory())) for _ in range(3)]
        os.environ["XDG_STATE_HOME"] = str(folders[0] / "state")
        broker = stack.enter_context(run_kafka(folders[1]))
        if flags.part != "messages":
            with run_postgresql(folders[2], "-c", "wal_level=logical") as postgresql:
                ratio = compare_changes(postgresql, broker, folders[0], flags)
            figures.append(("CPU for a change against Debezium", ratio, MAX_CHANGE_RATIO))
        if flags.part != "changes":
            ratio = compare_messages(broker, folders[0], flags.messages)
            figures.append(("CPU for a message against the loop", ratio, MAX_MESSAGE_RATIO))
    for name, ratio, limit in figures:
        print(f"{name}: {ratio:.2f}, {'ABOVE' if ratio > limit else 'limit'} {limit:g}")
    return int(any(ratio > limit for _, ratio, limit in figures))


if __name__ == "__main__":
    sys.exit(main())
