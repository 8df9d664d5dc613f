"""AWS roles in commands and on a node, against an imitation of AWS; and the routes by which a tenant might get one."""

import asyncio
import contextlib
import json
import subprocess
import sys
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import duckdb
import msgspec
import pyarrow as pa
import pytest
from deltalake import DeltaTable

from collect_node import AsyncClient, ProblemError
from collect_node.schema.connections import ConnectionSpec
from collect_node.schema.tasks import TERMINAL
from tests.node.services.tenants.conftest import create_tenant
from tests.plugins.shared.credentials.cloud import EXTERNAL_ID, SERVERS, Cloud, build_arn, run_cloud
from tests.scenarios.rights import needs_networks
from tests.support.servers import run_server

pytestmark = [pytest.mark.root, pytest.mark.processes, needs_networks]

BIN = Path(sys.executable).parent
ROWS = [{"id": number, "name": f"name {number}"} for number in range(500)]
AWS = {"endpoint": SERVERS["aws"]}
ATTACKER = {"endpoint": SERVERS["attacker"]}
CATALOG = {"url": SERVERS["catalog"], "sigv4": "glue"}
NODE_URL = "http://127.0.0.1:8700"
NODE_CONFIG = f"""
mesh.mdns = false
mesh.bind = "127.0.0.1:8701"
resources.workers = 2
network.allow = ["0.0.0.0/0"]

[credentials.host]
role = "host"
connections = ["own", "moved"]
hosts = ["127.0.0.1"]

[credentials.writer]
role = "{build_arn("writer")}"
external_id = "{EXTERNAL_ID}"
connections = ["lake@sales", "replaced@sales"]
hosts = ["127.0.0.1"]
catalogs = ["{SERVERS["catalog"]}"]

[credentials.brief]
role = "{build_arn("brief")}"
connections = ["brief"]
hosts = ["127.0.0.1"]
lifetime = "1s"

[credentials.stranger]
role = "{build_arn("writer")}"
external_id = "guessed"
connections = ["stranger"]
hosts = ["127.0.0.1"]
"""


@pytest.fixture(scope="module")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    with run_cloud(tmp_path_factory.mktemp("cloud")) as running:
        yield running


def write_rows(file: Path) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("".join(json.dumps(row) + "\n" for row in ROWS))


def read_rows(files: Path) -> list[dict[str, Any]]:
    with duckdb.connect() as db:
        rows = db.execute(f"SELECT id, name FROM '{files}' ORDER BY id").fetchall()
    return [{"id": number, "name": name} for number, name in rows]


def read_delta_rows(folder: Path) -> list[dict[str, Any]]:
    return sorted(pa.table(DeltaTable(folder).scan().read_all()).to_pylist(), key=lambda row: row["id"])


@pytest.mark.campaign
def test_a_command_uses_the_identity_of_its_caller(cloud: Cloud, tmp_path: Path) -> None:
    def collect(*words: str, status: int = 0, **variables: str) -> str:
        environment = cloud.build_environment(tmp_path / "home", **variables)
        options: dict[str, Any] = {"capture_output": True, "text": True, "cwd": tmp_path, "env": environment}
        done = cloud.call(subprocess.run, [BIN / "collect", *words], **options)
        assert done.returncode == status, done.stderr
        return str(done.stderr)

    write_rows(tmp_path / "rows.jsonl")
    (tmp_path / "token").write_text("token-of-the-pod")
    (tmp_path / "config").write_text(
        f"[profile other]\nrole_arn = {build_arn('writer')}\nexternal_id = {EXTERNAL_ID}\n"
        "credential_source = Ec2InstanceMetadata\n"
    )
    cloud.take_requests()
    files = ("rows.jsonl", "s3://lake/shell/files/")
    collect("copy", *files)
    assert cloud.take_roles() == {"host"}
    assert read_rows(cloud.download("shell/files") / "**/*.parquet") == ROWS
    collect("diff", *files, AWS_CONTAINER_CREDENTIALS_RELATIVE_URI="/credentials")
    assert cloud.take_roles() == {"container"}
    pod = {"AWS_WEB_IDENTITY_TOKEN_FILE": str(tmp_path / "token"), "AWS_ROLE_ARN": build_arn("pod")}
    collect("copy", "rows.jsonl", "s3://lake/shell/delta", "--format", "delta", status=0, **pod)
    assert cloud.take_roles() == {"pod"}
    assert read_delta_rows(cloud.download("shell/delta")) == ROWS
    profile = {"AWS_CONFIG_FILE": str(tmp_path / "config"), "AWS_PROFILE": "other"}
    collect("copy", "s3://lake/shell/delta", "back.csv", "--source-format", "delta", status=0, **profile)
    assert cloud.take_roles() == {"writer"}
    assert read_rows(tmp_path / "back.csv") == ROWS
    error = collect("copy", "s3://lake/shell/x.csv", "x.csv", status=1, AWS_EC2_METADATA_DISABLED="true")
    assert "AWS_ACCESS_KEY_ID" in error
    assert {(entry["server"], entry["key"]) for entry in cloud.take_requests()} == {("aws", "")}


@dataclass
class Node:
    """`owner`, `tenant`: the tokens of an admin of the mesh, and of the admin of the tenant sales."""

    cloud: Cloud
    folder: Path
    owner: str
    tenant: str = ""

    def call(self, token: str, method: str, *arguments: Any, **named: Any) -> Any:
        async def send() -> Any:
            async with AsyncClient(NODE_URL, token, timeout=120) as client:
                return await getattr(client, method)(*arguments, **named)

        return self.cloud.run(send())

    def run_task(self, token: str, source: dict[str, Any], sink: dict[str, Any], **more: Any) -> str:
        """Return the error of the submit or of the run, or ""."""

        async def run() -> str:
            spec = {"name": f"t{uuid.uuid4().hex}", "source": source, "sink": sink, "retry": {"attempts": 1}, **more}
            async with AsyncClient(NODE_URL, token, timeout=120) as client, asyncio.timeout(300):
                try:
                    task = await client.submit_task(spec)
                except ProblemError as refused:
                    return msgspec.json.encode(refused.problem).decode()
                while (task := await client.get_task(task.id)).state not in TERMINAL:
                    await asyncio.sleep(0.02)
            assert task.run is not None
            return task.run.error or ""

        return self.cloud.run(run())

    def add_bucket(self, token: str, name: str, credentials: str | None, s3: dict[str, str], **named: Any) -> None:
        spec = ConnectionSpec(url=f"s3://lake/{name}", options={"s3": s3}, credentials=credentials)
        self.call(token, "add_connection", name, spec, **named)


@pytest.fixture(scope="module")
def node(cloud: Cloud, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node on a host that has an identity. It allows every address, also for the tenant."""
    folder = tmp_path_factory.mktemp("node")
    (folder / "root").mkdir()
    (folder / "node.toml").write_text(f'roots.default.path = "root"\n{NODE_CONFIG}')
    write_rows(folder / "root/rows.jsonl")
    write_rows(folder / "root/tenants/sales/rows.jsonl")
    running = Node(cloud, folder, "")

    async def add_tenant() -> None:
        async with AsyncClient(NODE_URL, running.owner, timeout=120) as client:
            running.tenant = await create_tenant(client, "sales", networks=["0.0.0.0/0"])

    command = [str(BIN / "collect-node"), "--data-dir", "data"]
    log = folder / "server.log"
    with contextlib.ExitStack() as stack:
        environment = cloud.build_environment(folder / "home")
        cloud.enter(stack, run_server(command, folder, lambda: log.read_text().index("join others"), environment))
        running.owner = next(folder.glob("data/*token")).read_text().strip()
        cloud.run(add_tenant())
        running.add_bucket(running.owner, "lake", "writer", AWS, tenant="sales")
        running.call(running.tenant, "test_connection", "lake")  # the host signs the first request for the role's keys
        yield running
    stored = b"".join(file.read_bytes() for file in folder.rglob("*") if file.is_file())
    assert not [secret for secret in cloud.list_secrets() if secret.encode() in stored]


LOCAL = {"plugin": "jsonl", "path": "rows.jsonl"}
DISCARD = {"plugin": "discard"}


@pytest.mark.parametrize(
    ("plugin", "options", "role"),
    [
        ("parquet", {}, "writer"),
        ("delta", {}, "writer"),
        ("iceberg", {"catalog": CATALOG | {"table": "sales.signed"}}, "writer"),
        ("iceberg", {"catalog": CATALOG | {"table": "sales.vended", "vended_credentials": True}}, "vended"),
    ],
)
@pytest.mark.campaign("iceberg-*-writer")
def test_a_connection_of_a_tenant_writes_and_reads_with_its_role(
    node: Node, plugin: str, options: dict[str, Any], role: str
) -> None:
    name = f"{plugin}-{role}"
    table = {"connection": "lake", "plugin": plugin, "path": name, **options}
    node.cloud.take_requests()
    assert node.run_task(node.tenant, LOCAL, table) == ""
    source = table | {"path": f"{name}/**/*.parquet"} if plugin == "parquet" else table
    assert node.run_task(node.tenant, source, {"plugin": "parquet", "path": name}) == ""
    assert node.cloud.take_roles(f"/lake/{name}") == {role}
    assert read_rows(node.folder / "root/tenants/sales" / name / "**/*.parquet") == ROWS


def test_a_connection_uses_the_identity_of_the_host(node: Node) -> None:
    node.add_bucket(node.owner, "own", "host", AWS)
    node.cloud.take_requests()
    node.call(node.owner, "test_connection", "own")
    assert node.cloud.take_roles() == {"host"}


@pytest.mark.campaign
def test_a_run_outlasts_its_keys(node: Node) -> None:
    node.add_bucket(node.owner, "brief", "brief", AWS)
    node.cloud.take_requests()
    sink = {"connection": "brief", "plugin": "delta", "path": "t"}
    assert node.run_task(node.owner, LOCAL, sink, limits={"rate": 125, "shards": 1}, retry={"attempts": 9}) == ""
    assert len({entry["key"] for entry in node.cloud.take_requests("aws") if entry["role"] == "brief"}) > 1
    assert read_delta_rows(node.cloud.download("brief/t")) == ROWS


@pytest.mark.parametrize(
    ("name", "credentials", "s3", "error"),
    [
        ("stranger", "stranger", AWS, "AssumeRole with AccessDenied; check the role, its trust policy"),
        ("unlisted", "host", AWS, 'add "unlisted" to connections of'),
        ("lake", "writer", AWS, 'add "lake" to connections of'),
        ("unknown", "unknown", AWS, r"add \[credentials.unknown\] in node.toml"),
        ("moved", "host", ATTACKER, 'add "127.0.0.3" to hosts of'),
    ],
)
def test_an_admin_of_the_mesh_gets_only_what_node_toml_grants(
    node: Node, name: str, credentials: str, s3: dict[str, str], error: str
) -> None:
    node.add_bucket(node.owner, name, credentials, s3)
    node.cloud.take_requests()
    with pytest.raises(ProblemError, match=error):
        node.call(node.owner, "test_connection", name)
    requests = [entry for entry in node.cloud.take_requests() if entry["path"].startswith("/lake")]
    assert not {entry["role"] for entry in requests} & {"host", "writer"}


def test_a_tenant_cannot_give_a_connection_a_role(node: Node) -> None:
    node.add_bucket(node.owner, "replaced", "writer", AWS, tenant="sales")
    node.cloud.take_requests()
    for name in ("replaced", "mine"):
        with pytest.raises(ProblemError, match="only by an admin of the whole mesh"):
            node.add_bucket(node.tenant, name, "writer", ATTACKER)
    for spec in ("s3://lake/x?role=host", "s3://lake/x?credentials=writer"):
        with pytest.raises(ProblemError, match="is not an option"):
            node.call(node.tenant, "add_connection", "mine", spec)
    with pytest.raises(ProblemError, match="ask them to change it"):
        node.call(node.tenant, "request", "PATCH", "/v1/connections/replaced", dict, json={"options": {"s3": ATTACKER}})
    node.add_bucket(node.tenant, "replaced", None, ATTACKER, yes=True)
    with pytest.raises(ProblemError, match="credentials"):
        node.call(node.tenant, "request", "PATCH", "/v1/connections/replaced", dict, json={"credentials": "writer"})
    assert node.run_task(node.tenant, {"connection": "replaced", "path": "x.csv"}, DISCARD)
    assert {(entry["server"], entry["key"]) for entry in node.cloud.take_requests()} == {("attacker", "")}


FILES = {"connection": "lake", "plugin": "csv", "path": "x.csv"}
TABLE = {"connection": "lake", "plugin": "iceberg", "path": "t"}
PLAIN = {"path": "s3://lake/shell/delta", "s3": AWS}
ROUTES: list[tuple[dict[str, Any], str]] = [
    (FILES | {"s3": ATTACKER}, "cannot be used with connection"),
    (FILES | {"path": "s3://lake/own/x.csv"}, "lies outside the connection"),
    (FILES | {"path": f"{SERVERS['attacker']}/x.csv", "connection_url": SERVERS["attacker"]}, "no such file"),
    (FILES | {"connection": "own"}, "has no connection"),
    (FILES | {"connection": "own@default"}, "has no connection"),
    (FILES | {"credentials": "host"}, "is not an option"),
    (PLAIN | {"plugin": "csv", "s3": {"role": "host"}}, "is not an option"),
    (TABLE | {"catalog": CATALOG | {"url": SERVERS["attacker"]}}, "may not sign requests"),
    (TABLE | {"catalog": CATALOG | {"url": f"{SERVERS['catalog']}@127.0.0.3"}}, "may not sign requests"),
    (TABLE | {"catalog": {"url": SERVERS["attacker"], "vended_credentials": True}}, "404"),
    (TABLE | {"catalog": {"url": SERVERS["metadata"]}}, "cloud metadata address"),
    (PLAIN | {"plugin": "csv"}, "access is refused"),
    (PLAIN | {"plugin": "delta"}, "access is refused"),
    (PLAIN | {"plugin": "iceberg"}, "access is refused"),
    (PLAIN | {"plugin": "iceberg", "catalog": CATALOG}, "needs AWS keys"),
    (PLAIN | {"plugin": "csv", "s3": {"endpoint": SERVERS["metadata"]}}, "cloud metadata address"),
    ({"plugin": "http", "url": f"{SERVERS['metadata']}/latest/meta-data/"}, "cloud metadata address"),
    ({"plugin": "http", "url": f"{SERVERS['container']}/credentials"}, "cloud metadata address"),
]


@pytest.mark.parametrize(("source", "error"), ROUTES)
def test_a_task_of_a_tenant_cannot_take_an_identity(node: Node, source: dict[str, Any], error: str) -> None:
    """Only requests below the granted connection are signed."""
    node.cloud.take_requests()
    assert error in node.run_task(node.tenant, source, DISCARD)
    try:
        preview = node.call(node.tenant, "try_task", {"source": source, "sink": DISCARD})
    except ProblemError as refused:
        preview = refused.problem
    assert error in msgspec.json.encode(preview).decode()
    requests = node.cloud.take_requests()
    assert "connection" in source or not [entry for entry in requests if entry["server"] in ("metadata", "container")]
    signed = {(entry["server"], entry["role"]) for entry in requests if entry["key"]}
    assert signed <= ({("aws", "writer")} if "connection" in source else set())


def test_a_task_without_a_connection_is_anonymous_even_for_an_admin(node: Node) -> None:
    node.cloud.take_requests()
    assert "access is refused" in node.run_task(node.owner, PLAIN | {"plugin": "delta"}, DISCARD)
    assert {(entry["server"], entry["key"]) for entry in node.cloud.take_requests()} == {("aws", "")}
