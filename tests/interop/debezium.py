"""Installs Kafka Connect with Debezium's connectors from Maven, and runs it. Needs Java 17."""

import contextlib
import dataclasses
import json
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
from yarl import URL

from tests.interop.downloads import CACHE, fetch_jars
from tests.support.ports import reserve_ports
from tests.support.servers import find_program, run_server

CONNECT = "org.apache.kafka:connect-runtime:4.4.0"
DEBEZIUM_VERSION = "3.7.1.Final"
CONNECTORS = ("postgres", "mysql")
_CONVERTER = "org.apache.kafka.connect.json.JsonConverter"


@dataclasses.dataclass
class Connect:
    """A running Kafka Connect. `process` tells its CPU time and its memory."""

    url: str
    process: psutil.Process

    def call(self, method: str, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, {"Content-Type": "application/json"}, method=method)
        with urllib.request.urlopen(request) as response:
            return json.loads(response.read() or "null")

    def follow_database(self, database: str, prefix: str, settings: dict[str, str] | None = None) -> None:
        """Start the connector `prefix` for the URL of a database. It has only the required settings, and `settings`."""
        url = URL(database)
        config = {"topic.prefix": prefix, "database.hostname": url.host, "database.port": url.port}
        config["database.user"] = url.user
        if url.scheme == "mysql":
            config |= {
                "connector.class": "io.debezium.connector.mysql.MySqlConnector",
                "database.server.id": 4711,
                "database.include.list": url.name,
                "schema.history.internal": "io.debezium.relational.history.MemorySchemaHistory",
            }
        else:
            config |= {
                "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
                "database.dbname": url.name,
                "plugin.name": "pgoutput",
                "slot.name": prefix,
            }
        self.call("PUT", f"/connectors/{prefix}/config", config | (settings or {}))

    def check_connectors(self) -> None:
        """Fail with the trace of a connector that has failed."""
        for connector in self.call("GET", "/connectors?expand=status").values():
            for part in (connector["status"]["connector"], *connector["status"]["tasks"]):
                assert part["state"] != "FAILED", part["trace"]


@contextlib.contextmanager
def run_connect(folder: Path, broker: str) -> Iterator[Connect]:
    """Run Kafka Connect with JsonConverter and its default settings. `broker`: `HOST:PORT`."""
    home = CACHE / f"debezium-{DEBEZIUM_VERSION}"
    runtime = fetch_jars(home / "connect", CONNECT)
    for name in CONNECTORS:
        fetch_jars(home / "plugins" / name, f"io.debezium:debezium-connector-{name}:{DEBEZIUM_VERSION}")
    url = f"http://127.0.0.1:{reserve_ports(1)}"
    settings = folder / "connect.properties"
    settings.write_text(
        f"bootstrap.servers={broker}\nlisteners={url}\noffset.storage.file.filename={folder / 'offsets'}\n"
        f"plugin.path={home / 'plugins'}\nplugin.discovery=service_load\n"
        f"key.converter={_CONVERTER}\nvalue.converter={_CONVERTER}\n"
    )
    main = "org.apache.kafka.connect.cli.ConnectStandalone"
    command = [find_program("java"), "-Xmx1g", "-cp", f"{runtime}/*", main, str(settings)]
    with run_server(command, folder, lambda: urllib.request.urlopen(f"{url}/connectors", timeout=30).close(), grace=0):
        [process] = [child for child in psutil.Process().children() if _has_argument(child, str(settings))]
        yield Connect(url, process)


def _has_argument(process: psutil.Process, argument: str) -> bool:
    with contextlib.suppress(psutil.Error):
        return argument in process.cmdline()
    return False
