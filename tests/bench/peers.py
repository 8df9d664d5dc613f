"""Compares nodes with other task queues in about five minutes. It needs `nats-server` and `redis-server`.

The tasks have 200 bytes of options and do almost nothing. The time is measured from the first submit until the last
task has succeeded, with clients, servers and workers on this machine. Each of the other queues has one Python worker
process, whose code is in `queues`. "Synced" means flushed with `fsync`, and "keys" are `Idempotency-Key` headers.
"""

import argparse
import asyncio
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from tests.bench import rates
from tests.support.ports import reserve_ports
from tests.support.servers import find_program, run_redis, run_server

CLIENTS = 64
ROUNDS = 2
"""The speed of a shared machine can halve for a minute. So all take turns, and the best round of each counts."""
Server = Callable[[Path], AbstractContextManager[str]]


@contextmanager
def _run_nats(folder: Path) -> Iterator[str]:
    port = reserve_ports(1)
    command = [
        find_program("nats-server", "/usr/sbin"),
        "-js",
        "-sd",
        str(folder),
        "-a",
        "127.0.0.1",
        "-p",
        str(port),
    ]
    with run_server(command, folder, lambda: socket.create_connection(("127.0.0.1", port)).close()):
        yield f"nats://127.0.0.1:{port}"


def _run_durable_redis(folder: Path) -> AbstractContextManager[str]:
    return run_redis(folder, "--appendonly", "yes")


PEERS: dict[str, tuple[str, Server, str]] = {
    "NATS JetStream, the client does not wait": ("with_nats", _run_nats, "written, not synced"),
    "NATS JetStream, 4 clients wait for each answer": ("with_nats 4", _run_nats, "written, not synced"),
    "dramatiq and Redis": ("with_dramatiq", _run_durable_redis, "written, synced each second"),
    "taskiq and Redis": ("with_taskiq", _run_durable_redis, "written, synced each second"),
}


def measure_peer(python: str, module: str, server: Server) -> float:
    with tempfile.TemporaryDirectory(prefix="bench-") as folder, server(Path(folder)) as url:
        command, environment = (
            [python, "-m", *f"tests.bench.queues.{module}".split()],
            {**os.environ, "QUEUE_URL": url},
        )
        return float(subprocess.check_output(command, env=environment))


def measure_nodes(count: int, batch: int = 500) -> float:
    with rates.run_nodes(count, "local") as (urls, _):
        asyncio.run(rates.run_tasks(urls, 100 * batch, batch))  # the workers have started then
        return asyncio.run(rates.run_tasks(urls, min(400_000, 2000 * batch), batch))


def _measure_round(python: str) -> tuple[dict[str, float], dict[int, float]]:
    peers = {name: measure_peer(python, module, server) for name, (module, server, _) in PEERS.items()}
    return peers, {count: measure_nodes(count) for count in (1, 3)}


def measure_single_posts() -> float:
    with rates.run_nodes(1, "local") as ((url,), _):
        asyncio.run(rates.post_tasks(url, 500, CLIENTS))
        return asyncio.run(rates.post_tasks(url, 15_000, CLIENTS))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.peers", description=__doc__)
    parser.add_argument(
        "python",
        nargs="?",
        default=str(Path(".venv-peers/bin/python").absolute()),
        help="of an environment with tests/bench/queues/requirements.txt",
    )
    python = parser.parse_args().python
    for server in ("nats-server", "redis-server"):
        if not (shutil.which(server) or shutil.which(server, path="/usr/sbin")):
            sys.exit(f"{server} is missing; on Debian run: apt-get install {server}")
    quiet = rates.is_quiet()
    rounds = [_measure_round(python) for _ in range(ROUNDS)]
    rows = [(name, kept, max(peers[name] for peers, _ in rounds)) for name, (_, _, kept) in PEERS.items()]
    best = max(rate for _, _, rate in rows)
    quiet &= rates.is_quiet()
    by_nodes = {count: max(nodes[count] for _, nodes in rounds) for count in (1, 3)}
    rows += [
        ("1 node, 500 tasks a request", "synced", by_nodes[1]),
        ("3 nodes with 3 copies, 500 tasks a request", "synced by 2 nodes", by_nodes[3]),
        (f"1 node, 1 task a request, {CLIENTS} clients without keys", "synced", measure_single_posts()),
        (f"1 node, 1 task a request, {rates.CONNECTIONS} clients with keys", "synced", measure_nodes(1, batch=1)),
    ]
    noise = "" if quiet and rates.is_quiet() else " Other programs were busy, so the rates are not comparable."
    text = f"Measured on {rates.describe_machine()}.{noise}\n\n"
    text += "| system | an accepted task is | tasks/s | against the best other queue |\n|---|---|---:|---:|\n"
    text += "".join(f"| {name} | {kept} | {rate:,.0f} | {rate / best:.2f} |\n" for name, kept, rate in rows)
    print(text)


if __name__ == "__main__":
    main()
