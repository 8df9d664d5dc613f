"""Each task of the guides collects records, and a node starts with each part of a node.toml."""

import asyncio
import re
import secrets
import subprocess
from pathlib import Path

import pytest

from node.config.config import load_config
from node.startup.app import NodeApp
from tests.docs import shop
from tests.docs.blocks import DOCS, GUIDES, read_blocks, read_node_configs
from tests.docs.tasks import (
    TASKS,
    WITH_CLICKHOUSE,
    WITH_CONNECTORS,
    WITH_KAFKA,
    WITH_SERVERS,
    backup_drill_succeeds,
    run_tasks,
    verify_finds_no_difference,
)
from tests.plugins.buckets import Files, bucket
from tests.plugins.databases import ScratchDatabase, mysql, postgres
from tests.plugins.queues import ScratchQueue
from tests.scenarios.mesh import Mesh
from tests.support.servers import find_program

__all__ = ["bucket", "mysql", "postgres"]

pytestmark = pytest.mark.processes

PAGES_WITH_SERVERS = [page for page in GUIDES if re.search(r'"(?!https)\w+://', "".join(read_node_configs(page)))]
"""Their parts of node.toml name servers that a node connects to when it starts."""
CERTIFICATE = "req -x509 -newkey ed25519 -nodes -subj /CN=node -keyout node.key -out node.crt"


@pytest.mark.parametrize(
    "page",
    [page for page in GUIDES if read_node_configs(page) and page not in PAGES_WITH_SERVERS],
    ids=lambda page: page.stem,
)
def test_a_node_starts_with_each_configuration(page: Path, tmp_path: Path) -> None:
    """One after the other, with the same data directory."""
    subprocess.run([find_program("openssl"), *CERTIFICATE.split()], cwd=tmp_path, check=True)
    for name in ("data.key", "new.key"):
        (tmp_path / name).touch(mode=0o600)
        (tmp_path / name).write_text(secrets.token_hex(32))
    flags = {
        "node.data_dir": str(tmp_path / "data"),
        "http.bind": "127.0.0.1:0",
        "mesh.bind": "127.0.0.1:0",
        "mesh.mdns": False,
    }

    async def start() -> None:
        app = NodeApp(load_config(tmp_path / "node.toml", {}, flags, cwd=tmp_path))
        await app.start()
        await app.stop()

    for text in read_node_configs(page):
        (tmp_path / "node.toml").write_text(re.sub("/srv/collect|/media/keys", str(tmp_path), text))
        asyncio.run(start())


async def test_the_example_tasks_for_files_and_the_web_collect_records(tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, "a")
    with mesh.config.open("a") as config:
        config.write('[exec.programs]\norders = ["python3", "./root/orders.py"]\n')
    page = DOCS / "plugins" / "python.md"
    mesh.config.write_text(mesh.config.read_text() + read_node_configs(page)[0])
    mesh.config.with_name("transforms.py").write_text(read_blocks(page, "python")[0])
    await run_tasks(mesh, TASKS.keys() - WITH_SERVERS - WITH_CONNECTORS - WITH_CLICKHOUSE - WITH_KAFKA, {})


async def test_the_example_tasks_for_servers_collect_records(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    mysql: ScratchDatabase,
    postgres: ScratchDatabase,
    postgresql_logical: str,
    mongodb: str,
    redis: str,
    rabbitmq: str,
    bucket: Files,
) -> None:
    shop.fill_mysql(mysql)
    shop.fill_mongodb(mongodb)
    shop.fill_redis(f"{redis}/9")
    await shop.fill_rabbitmq(rabbitmq)
    bucket.put("shop-exports/sales/march.csv", shop.SALES.encode())
    postgres.run(*(f'CREATE DATABASE "{name}"' for name in TASKS if "postgresql://" in TASKS[name]))
    shop.fill_postgresql(f"{postgres.server}/tables-1")
    for name in (name for name in TASKS if "postgresql://replica@" in TASKS[name]):
        ScratchDatabase(postgresql_logical).run(f'CREATE DATABASE "{name}"')
        shop.fill_postgresql(f"{postgresql_logical}/{name}")
    addresses = {
        r'mysql://[^"]+': mysql.url.replace("root", "reader"),
        r'postgresql://(?!replica@|reader@source)[^"]+': f"{postgres.server}/NAME",
        r'postgresql://reader@source[^"]+': f"{postgres.server}/tables-1",
        r'postgresql://replica@[^"]+': f"{postgresql_logical}/NAME",
        r"mongodb://reader@db\S+\?": f"{mongodb.replace('//', '//reader@')}/docs?",
        r'mongodb://reader@db[^"]+': f"{mongodb}/docs",
        r'mongodb://writer[^"]+': f"{mongodb}/docs-copy",
        r'rediss?://(\w+@)?[^"]+': redis.replace("//", r"//\g<1>") + "/9",
        r'amqps?://[^"]+': rabbitmq,
        "s3://": "s3://files/",
        "s3 = {": f's3 = {{ endpoint = "{bucket.url}",',
    }
    mesh, reports = Mesh(tmp_path, "a"), ScratchDatabase(mysql.server)
    stores = {
        "mysql": reports.url,
        "mongodb": f"{mongodb}/docs-reports",
        "amqps": rabbitmq,
        "redis": f"{redis}/9",
        "s3": "s3://files/vault",
    }
    parts = "".join(text for page in PAGES_WITH_SERVERS for text in read_node_configs(page))
    mesh.config.write_text(mesh.config.read_text() + re.sub(r'(\w+)://[^"]+', lambda url: stores[url[1]], parts))
    for name, value in {
        "ENDPOINT_URL": bucket.url,
        "ACCESS_KEY_ID": "me",
        "SECRET_ACCESS_KEY": "secret",
    }.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    try:
        await run_tasks(mesh, WITH_SERVERS, addresses, then=[verify_finds_no_difference, backup_drill_succeeds])
    finally:
        async with ScratchQueue(rabbitmq).open_channel() as channel:
            await channel.queue_delete("collect.tasks")  # another test declares it with other arguments
    (query,) = read_blocks(DOCS / "operate" / "stores.md", "sql")
    assert {"name": "sql-1", "runs": 1, "records": 1} in reports.fetch_rows(query)
