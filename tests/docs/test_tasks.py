"""Each task of the guides collects records."""

import zipfile
from pathlib import Path

import pytest

from tests.docs import shop
from tests.docs.blocks import PLUGIN
from tests.docs.tasks import TASKS, WITH_CONNECTORS, WITH_SERVERS, run_tasks
from tests.plugins.buckets import Files, bucket
from tests.plugins.databases import Base, mysql, postgres
from tests.plugins.test_example_package import wheel_of
from tests.scenarios.mesh import Mesh

__all__ = ["bucket", "mysql", "postgres"]

pytestmark = pytest.mark.processes


async def test_tasks_with_files_and_the_web(tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, "a")
    with zipfile.ZipFile(wheel_of(PLUGIN, tmp_path)) as wheel:
        wheel.extractall(tmp_path / "packages")
    mesh.nodes[0].tree = tmp_path / "packages"
    with mesh.config.open("a") as config:
        config.write('[exec.programs]\norders = ["python3", "./root/orders.py"]\n')
    await run_tasks(mesh, TASKS.keys() - WITH_SERVERS - WITH_CONNECTORS, {})


async def test_tasks_with_servers(
    tmp_path: Path, *, mysql: Base, postgres: Base, mongodb: str, redis: str, rabbitmq: str, bucket: Files
) -> None:
    shop.fill_mysql(mysql)
    shop.fill_mongodb(mongodb)
    shop.fill_redis(f"{redis}/9")
    await shop.fill_rabbitmq(rabbitmq)
    bucket.put("shop-exports/sales/march.csv", shop.SALES.encode())
    postgres.run(*(f'CREATE DATABASE "{name}"' for name in TASKS if "postgresql://" in TASKS[name]))
    addresses = {
        r'mysql://[^"]+': mysql.url.replace("root", "reader"),
        r'postgresql://[^"]+': f"{postgres.server}/NAME",
        r"mongodb://reader@db\S+\?": f"{mongodb.replace('//', '//reader@')}/docs?",
        r'mongodb://reader@db[^"]+': f"{mongodb}/docs",
        r'mongodb://writer[^"]+': f"{mongodb}/docs-copy",
        r'rediss?://(\w+@)?[^"]+': redis.replace("//", r"//\g<1>") + "/9",
        r'amqps?://[^"]+': rabbitmq,
        "s3://": "s3://files/",
        "s3 = {": f's3 = {{ endpoint = "{bucket.url}",',
    }
    await run_tasks(Mesh(tmp_path, "a"), WITH_SERVERS, addresses)
