"""Real servers for tests. Each starts when a test first asks for its fixture, on free ports and in a folder of its own.

Programs are looked up in `.venv-servers/bin`, where `make servers` installs some, then on PATH. Without the
program the test is skipped.

`make test` leaves out the tests with the marker `slow`. A test gets it here if it uses one of these fixtures, or has
the name of one as a parameter. Any other test that starts a server must carry the marker itself.
"""

import base64
import contextlib
import email.utils
import getpass
import hmac
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from collect_node.schema.connections import SshTunnel
from tests.support.ports import reserve_ports

if TYPE_CHECKING:
    from obstore.store import S3Store

ROOT = Path(__file__).parents[2]
START_TIMEOUT = 300.0
"""Seconds that a server gets to answer. It takes a few, but RabbitMQ has needed over two minutes on a busy host."""
SERVER_NAMES = frozenset(
    {
        "azurite",
        "clickhouse",
        "kafka",
        "mariadb",
        "microsocks",
        "mongodb",
        "mysql",
        "mysql8",
        "mysql9",
        "pgbouncer",
        "postgresql",
        "postgresql18_logical",
        "postgresql_logical",
        "rabbitmq",
        "redis",
        "s3",
        "sshd",
        "tinyproxy",
    }
)
_quick_test: list[str] = []
"""The id of the running test, unless it has the marker `slow`."""


def pytest_itemcollected(item: pytest.Function) -> None:
    names = set(item.fixturenames)
    if "request" in names and hasattr(item, "callspec"):
        names.update(value for value in item.callspec.params.values() if isinstance(value, str))
    if names & SERVER_NAMES:
        item.add_marker("slow")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    _quick_test[:] = [] if item.get_closest_marker("slow") else [item.nodeid]


def find_program(name: str, *folders: str) -> str:
    """The path of a server program. Skips the test if there is none."""
    own = ROOT / ".venv-servers" / "bin"
    assert not _quick_test, f"{_quick_test[0]} needs the program {name}: add @pytest.mark.slow"
    path = next(filter(None, (shutil.which(name, path=str(folder)) for folder in (own, *folders))), None)
    return path or shutil.which(name) or pytest.skip(f"the program {name} is not installed")


def find_frame_packages() -> Path:
    """The folder with pandas, Polars and Jupyter, to add to the path of a process. Skips the test if there is none."""
    assert not _quick_test, f"{_quick_test[0]} needs pandas: add @pytest.mark.slow"
    folders = (ROOT / ".venv-frames").glob(f"lib/python3.{sys.version_info.minor}/site-packages")
    return next(folders, None) or pytest.skip("pandas, Polars and Jupyter are not installed: run `make servers`")


@contextlib.contextmanager
def run_server(
    command: Sequence[str],
    folder: Path,
    probe: Callable[[], object],
    environment: Mapping[str, str] | None = None,
    *,
    grace: float = 10.0,
) -> Iterator[None]:
    """Run a server. `probe` raises an exception until it is ready. `grace`: seconds that it gets to shut down."""
    log = folder / "server.log"
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, cwd=folder, env=environment)
    try:
        end = time.monotonic() + START_TIMEOUT
        while True:
            try:
                probe()
                break
            except Exception as error:  # noqa: BLE001 -- each driver has its own
                if isinstance(error, urllib.error.HTTPError):  # it holds the response, such as the 503 of a start
                    error.close()
                if process.poll() is not None or time.monotonic() > end:
                    pytest.fail(f"{command[0]} does not answer: {log.read_text(errors='replace')[-2000:]}")
                time.sleep(0.1)
        yield
    finally:
        process.terminate()
        try:
            process.wait(grace)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


# ---- Azure Blob Storage

AZURE_KEY = base64.b64encode(b"the key of the account").decode()


def sign_for_azure(text: str) -> str:
    return base64.b64encode(hmac.digest(base64.b64decode(AZURE_KEY), text.encode(), "sha256")).decode()


@pytest.fixture(scope="session")
def azurite(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Microsoft's emulator, with the account `acct` and its container `files`. Yields the URL of the account."""
    port, script = reserve_ports(1), ROOT / ".node-servers/node_modules/azurite/dist/src/blob/main.js"
    if not script.exists():
        pytest.skip("Azurite is not installed: run `make servers-npm`")
    url = f"http://127.0.0.1:{port}/acct"
    command = [find_program("node"), str(script), "--blobHost=127.0.0.1", f"--blobPort={port}", "--silent"]
    command += ["--inMemoryPersistence", "--disableTelemetry", "--skipApiVersionCheck"]

    def create_container() -> None:
        headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2021-08-06"}
        lines = ["PUT", *[""] * 11, *map(":".join, headers.items()), "/acct/acct/files", "restype:container"]
        headers["Authorization"] = "SharedKey acct:" + sign_for_azure("\n".join(lines))
        urllib.request.urlopen(urllib.request.Request(f"{url}/files?restype=container", None, headers, method="PUT"))

    environment = {**os.environ, "AZURITE_ACCOUNTS": f"acct:{AZURE_KEY}"}
    with run_server(command, tmp_path_factory.mktemp("azurite"), create_container, environment, grace=0):
        yield url


# ---- ClickHouse


@contextlib.contextmanager
def run_clickhouse(folder: Path, *pem: Path) -> Iterator[int]:
    """ClickHouse's own engine, chdb, behind its HTTP interface. Yields the port. The user default has no password.

    No package registry offers a current server. With `pem`, a certificate and its key, the server uses TLS.
    """
    python = ROOT / ".venv-clickhouse/bin/python"
    if not python.exists():
        pytest.skip("ClickHouse is not installed: run `make servers`")
    port = reserve_ports(1)
    command = [python, ROOT / "tests/connectors/clickhouse_front.py", folder / "data", port, *pem]
    with run_server([*map(str, command)], folder, lambda: socket.create_connection(("127.0.0.1", port)).close()):
        yield port


@pytest.fixture(scope="session")
def clickhouse(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """Yields the port. `tests.connectors.clickhouse_server.Database` creates a database there."""
    with run_clickhouse(tmp_path_factory.mktemp("clickhouse")) as port:
        yield port


# ---- Kafka

KAFKA_LISTENERS = {"PLAINTEXT": 0, "SASL_PLAINTEXT": 1, "SASL_SSL": 2, "ELSEWHERE": 3, "CONTROLLER": 4}
"""What to add to the port of `run_kafka`. ELSEWHERE has no login, and advertises 127.0.0.2, where nothing listens."""
KAFKA_SETTINGS = (
    "process.roles=broker,controller",
    "node.id=1",
    "controller.listener.names=CONTROLLER",
    "log.dirs=data",
    "auto.create.topics.enable=false",
    "group.initial.rebalance.delay.ms=0",
    "offsets.topic.num.partitions=1",
    "offsets.topic.replication.factor=1",
    "transaction.state.log.num.partitions=1",
    "transaction.state.log.replication.factor=1",
    "transaction.state.log.min.isr=1",
    "log.cleaner.dedupe.buffer.size=2000000",
    "log.index.size.max.bytes=100000",
    "broker.heartbeat.interval.ms=500",
    "num.network.threads=1",
    "num.io.threads=2",
    "sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
    "ssl.keystore.type=PEM",
    "ssl.keystore.location=broker.pem",
)
KAFKA_LOGINS = """KafkaServer {
    org.apache.kafka.common.security.plain.PlainLoginModule required user_collect="secret";
    org.apache.kafka.common.security.scram.ScramLoginModule required;
};"""


@contextlib.contextmanager
def run_kafka(folder: Path, *settings: str, port: int = 0) -> Iterator[str]:
    """Apache's broker. Yields its URL without a topic. To restart it, give the same folder and port.

    It has the ports of `KAFKA_LISTENERS`. The user collect has the password secret, with PLAIN and both kinds of SCRAM.
    The certificate is `cert.pem` in the folder, and is valid for 127.0.0.1. Topics are not created automatically.
    """
    from confluent_kafka.admin import AdminClient

    java = [find_program("java"), "-Xmx384m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData"]
    if not (ROOT / ".kafka-server/ready").exists():
        pytest.skip("Kafka is not installed: run `make servers`")
    java += ["-cp", f"{ROOT}/.kafka-server/libs/*", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]
    port = port or reserve_ports(len(KAFKA_LISTENERS))
    listeners = ",".join(f"{name}://127.0.0.1:{port + offset}" for name, offset in KAFKA_LISTENERS.items())
    protocols = [f"{name}:{name if name.startswith('SASL') else 'PLAINTEXT'}" for name in KAFKA_LISTENERS]
    addresses = (
        f"listeners={listeners}",
        f"advertised.listeners={listeners.replace('ELSEWHERE://127.0.0.1', 'ELSEWHERE://127.0.0.2')}",
        f"listener.security.protocol.map={','.join(protocols)}",
        f"controller.quorum.voters=1@127.0.0.1:{port + KAFKA_LISTENERS['CONTROLLER']}",
    )
    (folder / "broker.properties").write_text("\n".join((*KAFKA_SETTINGS, *addresses, *settings)))
    if not (folder / "data").exists():
        _prepare_kafka_folder(folder, java)

    def probe() -> None:
        socket.create_connection(("127.0.0.1", port), 1).close()
        with AdminClient({"bootstrap.servers": f"127.0.0.1:{port}", "log_level": 0}) as admin:
            assert admin.list_topics(timeout=5).brokers

    command = [*java, "-Djava.security.auth.login.config=logins.conf", "kafka.Kafka", "broker.properties"]
    with run_server(command, folder, probe):
        yield f"kafka://127.0.0.1:{port}"


def _prepare_kafka_folder(folder: Path, java: Sequence[str]) -> None:
    certify = [find_program("openssl"), "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    certify += ["-nodes", "-keyout", "key.pem", "-out", "cert.pem", "-subj", "/CN=kafka"]
    subprocess.run([*certify, "-addext", "subjectAltName=IP:127.0.0.1"], check=True, capture_output=True, cwd=folder)
    (folder / "broker.pem").write_text((folder / "key.pem").read_text() + (folder / "cert.pem").read_text())
    (folder / "logins.conf").write_text(KAFKA_LOGINS)
    prepare = [*java, "kafka.tools.StorageTool", "format", "-t", "AAAAAAAAAAAAAAAAAAAAAg", "-c", "broker.properties"]
    for bits in (256, 512):
        prepare += ["--add-scram", f"SCRAM-SHA-{bits}=[name=collect,password=secret]"]
    subprocess.run(prepare, check=True, capture_output=True, cwd=folder)


@pytest.fixture(scope="session")
def kafka_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("kafka")


@pytest.fixture(scope="session")
def kafka(kafka_folder: Path) -> Iterator[str]:
    with run_kafka(kafka_folder, "broker.session.timeout.ms=300000") as url:  # a busy host must not fence the broker
        yield url


# ---- MongoDB


@contextlib.contextmanager
def run_mongodb(folder: Path, *flags: str, port: int = 0, standalone: bool = False) -> Iterator[str]:
    """A replica set of one member. Yields its URL without a database.

    `standalone`: a single server instead, which has neither transactions nor change streams.
    """
    from pymongo import MongoClient

    port = port or reserve_ports(1)
    data = folder / "data"
    data.mkdir(exist_ok=True)
    command = [
        find_program("mongod"),
        *(f"--dbpath={data}", f"--port={port}", "--bind_ip=127.0.0.1", "--nounixsocket"),
        *(() if standalone else ("--replSet=rs",)),
        *("--wiredTigerCacheSizeGB=1", "--setParameter=diagnosticDataCollectionEnabled=false"),
        *("--setParameter=enableTestCommands=1", "--setParameter=shutdownTimeoutMillisForSignaledShutdown=0"),
        *flags,
    ]
    url = f"mongodb://127.0.0.1:{port}"
    replica_set = {"_id": "rs", "members": [{"_id": 0, "host": f"127.0.0.1:{port}"}]}

    def probe() -> None:
        with MongoClient[dict[str, object]](url, directConnection=True, serverSelectionTimeoutMS=500) as client:
            hello = client.admin.command("hello")
            if hello.get("isreplicaset"):  # not initiated yet
                client.admin.command("replSetInitiate", replica_set)
            assert hello["isWritablePrimary"]

    with run_server(command, folder, probe):
        yield url


@pytest.fixture(scope="session")
def mongodb(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with run_mongodb(tmp_path_factory.mktemp("mongodb")) as url:
        yield url


# ---- MariaDB


@contextlib.contextmanager
def run_mariadb(folder: Path, *flags: str, port: int = 0) -> Iterator[str]:
    """Yields its URL without a database. The user root has no password. The binary log has whole rows."""
    port = port or reserve_ports(1)
    data, sock = folder / "data", folder / "sock"
    if not data.exists():
        install = [find_program("mariadb-install-db"), "--no-defaults", "--user=root", f"--datadir={data}"]
        subprocess.run(
            [*install, "--auth-root-authentication-method=normal", "--skip-test-db"],
            check=True,
            capture_output=True,
        )
    command = [
        find_program("mariadbd", "/usr/sbin"),
        *("--no-defaults", "--user=root", f"--datadir={data}", f"--tmpdir={folder}", f"--socket={sock}"),
        *(f"--port={port}", "--bind-address=127.0.0.1", f"--pid-file={folder / 'pid'}"),
        *(
            "--log-bin=binlog",
            "--server-id=1",
            "--binlog-format=ROW",
            "--innodb-buffer-pool-size=32M",
            "--innodb-flush-log-at-trx-commit=0",  # nobody looks at the data after a crash of the server
            "--skip-innodb-doublewrite",
            *flags,
        ),
    ]
    ping = [find_program("mariadb-admin"), "--no-defaults", f"--socket={sock}", "-uroot", "ping"]
    with run_server(command, folder, lambda: subprocess.run(ping, check=True, capture_output=True)):
        yield f"mysql://root@127.0.0.1:{port}"


@pytest.fixture(scope="session")
def mariadb(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with run_mariadb(tmp_path_factory.mktemp("mariadb")) as url:
        yield url


# ---- MySQL


@contextlib.contextmanager
def run_mysql(folder: Path, *flags: str, port: int = 0, program: str = "") -> Iterator[str]:
    """Yields its URL without a database. The user root has no password. The binary log has whole rows.

    `program`: the path of the server, if it is not MySQL 8.
    """
    port = port or reserve_ports(1)
    data = folder / "data"
    program = program or find_program("mysqld")
    server = [program, "--no-defaults", "--user=root", f"--datadir={data}", f"--tmpdir={folder}"]
    if b"MariaDB" in subprocess.run([server[0], "--version"], check=True, capture_output=True).stdout:
        pytest.skip("MySQL 8 is not installed: the program mysqld belongs to MariaDB")
    server += ["--innodb-buffer-pool-size=32M", "--innodb-doublewrite=OFF"]
    server += ["--loose-innodb-redo-log-capacity=16M"]  # "loose": MySQL 5.7 ignores an option that it lacks
    if not data.exists():
        subprocess.run([*server, "--initialize-insecure"], check=True, capture_output=True)
    command = [
        *server,
        *(f"--port={port}", "--bind-address=127.0.0.1", f"--socket={folder / 'sock'}", "--loose-mysqlx=OFF"),
        *("--log-bin=binlog", "--server-id=1", "--sync-binlog=0", "--innodb-flush-log-at-trx-commit=0"),
        *("--performance-schema=OFF", *flags),
    ]

    def probe() -> None:
        with socket.create_connection(("127.0.0.1", port), 1) as connection:
            assert connection.recv(1)

    with run_server(command, folder, probe):
        yield f"mysql://root@127.0.0.1:{port}"


@pytest.fixture(scope="session")
def mysql8(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with run_mysql(tmp_path_factory.mktemp("mysql")) as url:
        yield url


@contextlib.contextmanager
def run_mysql9(folder: Path, *flags: str) -> Iterator[str]:
    """The same as `run_mysql`, with MySQL 9."""
    program = ROOT / ".venv-mysql9/bin/mysqld"
    if not program.exists():
        pytest.skip("MySQL 9 is not installed: run `make servers`")
    with run_mysql(folder, *flags, program=str(program)) as url:
        yield url


@pytest.fixture(scope="session")
def mysql9(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with run_mysql9(tmp_path_factory.mktemp("mysql9")) as url:
        yield url


# ---- PostgreSQL

POSTGRESQL = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
LOGICAL_SERVERS = ["postgresql_logical", "postgresql18_logical"]
"""The fixtures for tests of change data capture that depend on the version of the server."""
_LOGICAL_FLAGS = ("-c", "wal_level=logical", "-c", "max_replication_slots=60", "-c", "wal_writer_delay=10ms")
_NO_AUTOVACUUM = ("-c", "autovacuum=off")
"""For the servers that tests share. Autovacuum would visit each of their hundreds of databases every minute."""


@contextlib.contextmanager
def run_postgresql(folder: Path, *flags: str, port: int = 0, server: str = "") -> Iterator[str]:
    """Yields its URL without a database. The user postgres has no password; locked, renewed and listed need one.

    The server refuses to run as root, so `folder` must be one that the user postgres can reach. `server`: the path
    of the program, if it is not that of the distribution.
    """
    port = port or reserve_ports(1)
    data = folder / "data"
    user = []
    if os.geteuid() == 0 and server:
        # The user postgres may be unable to reach the clone, and the program has its prefix compiled in. In a user
        # namespace, root has another id and still owns its files.
        user = ["unshare", "--user", "--map-user=postgres", "--map-group=postgres"]
    elif os.geteuid() == 0:
        shutil.chown(folder, "postgres", "postgres")
        user = ["setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups"]
    server = server or find_program("postgres", *map(str, POSTGRESQL))
    if not data.exists():
        install = [str(Path(server).with_name("initdb")), "--auth=trust", "--username=postgres"]
        subprocess.run(
            [*user, *install, "--encoding=UTF8", "--no-sync", str(data)],
            check=True,
            capture_output=True,
            cwd=folder,
        )
        rules = data / "pg_hba.conf"
        rules.write_text(f"host all locked,renewed,listed 127.0.0.1/32 scram-sha-256\n{rules.read_text()}")
    command = [*user, server, "-D", str(data), "-p", str(port), "-k", str(folder), "-c", "fsync=off", *flags]
    ready = [str(Path(server).with_name("pg_isready")), "-h", "127.0.0.1", "-p", str(port)]
    with run_server(command, folder, lambda: subprocess.run(ready, check=True, capture_output=True)):
        yield f"postgresql://postgres@127.0.0.1:{port}"


@pytest.fixture(scope="session")
def postgresql() -> Iterator[str]:
    with tempfile.TemporaryDirectory() as folder, run_postgresql(Path(folder), *_NO_AUTOVACUUM) as url:
        yield url


@pytest.fixture(scope="session")
def postgresql_logical() -> Iterator[str]:
    """A server for logical replication. A new slot waits for all transactions, so other tests must not use it."""
    with tempfile.TemporaryDirectory() as folder, run_postgresql(Path(folder), *_LOGICAL_FLAGS, *_NO_AUTOVACUUM) as url:
        yield url


@contextlib.contextmanager
def run_postgresql18(*flags: str, primary: str = "") -> Iterator[str]:
    """PostgreSQL 18 for logical replication. `primary`: the URL of a server, to start its standby with the slot `s`."""
    server = ROOT / ".venv-postgresql18/bin/postgres"
    if not server.exists():
        pytest.skip("PostgreSQL 18 is not installed: run `make servers`")
    with tempfile.TemporaryDirectory() as folder:
        if primary:
            backup = [str(server.with_name("pg_basebackup")), "-d", f"{primary}/postgres", "-D", f"{folder}/data"]
            subprocess.run([*backup, "-RNC", "--slot=s", "--checkpoint=fast"], check=True, capture_output=True)
        with run_postgresql(Path(folder), *_LOGICAL_FLAGS, *flags, server=str(server)) as url:
            yield url


@pytest.fixture(scope="session")
def postgresql18_logical() -> Iterator[str]:
    """The same as `postgresql_logical`, with PostgreSQL 18."""
    with run_postgresql18(*_NO_AUTOVACUUM) as url:
        yield url


@pytest.fixture(scope="session")
def pgbouncer(postgresql: str) -> Iterator[str]:
    """PgBouncer in transaction mode, with three server connections for each database. Yields its URL."""
    port, target = reserve_ports(1), postgresql.rpartition(":")[2]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        (folder / "pgbouncer.ini").write_text(
            f"[databases]\n* = host=127.0.0.1 port={target} user=postgres\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n"
            "pool_mode = transaction\ndefault_pool_size = 3\nserver_round_robin = 1\n"
        )
        user = ["--user=postgres"] if os.geteuid() == 0 else []  # it refuses to run as root
        command = [find_program("pgbouncer", "/usr/sbin"), *user, "pgbouncer.ini"]
        with run_server(command, folder, lambda: socket.create_connection(("127.0.0.1", port), 1).close()):
            yield f"postgresql://postgres@127.0.0.1:{port}"


# ---- OpenSSH


@contextlib.contextmanager
def run_sshd(folder: Path, *settings: str, port: int = 0) -> Iterator[SshTunnel]:
    """Yields how the current user signs in. The keys are the files `host`, `user` and `user.pub` in `folder`."""
    port, server = port or reserve_ports(1), find_program("sshd", "/usr/sbin")
    for key in (folder / "host", folder / "user"):
        if not key.exists():
            subprocess.run([find_program("ssh-keygen"), "-q", "-N", "", "-t", "ed25519", "-f", str(key)], check=True)
    if os.geteuid() == 0:
        Path("/run/sshd").mkdir(exist_ok=True)
    defaults = (
        "ListenAddress=127.0.0.1",
        f"AuthorizedKeysFile={folder / 'user.pub'}",
        "StrictModes=no",
        "PidFile=none",
        "Subsystem=sftp internal-sftp",
    )
    command = [server, "-D", "-e", "-f", os.devnull, "-h", str(folder / "host"), "-p", str(port)]
    command += [f"-o{setting}" for setting in (*settings, *defaults, "PasswordAuthentication=no")]
    with run_server(command, folder, lambda: socket.create_connection(("127.0.0.1", port), 1).close()):
        private_key, host_key = (folder / "user").read_text(), (folder / "host.pub").read_text()
        yield SshTunnel(host="127.0.0.1", port=port, user=getpass.getuser(), private_key=private_key, host_key=host_key)


@pytest.fixture(scope="session")
def sshd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SshTunnel]:
    with run_sshd(tmp_path_factory.mktemp("sshd")) as ssh:
        yield ssh


# ---- RabbitMQ

RABBITMQ = ROOT / ".venv-rabbitmq"


@contextlib.contextmanager
def run_rabbitmq(folder: Path, *, port: int = 0) -> Iterator[str]:
    """RabbitMQ 4. Yields its URL. The user guest has the password guest."""
    if not RABBITMQ.exists():
        pytest.skip("RabbitMQ is not installed: run `make servers`")
    port = port or reserve_ports(3)
    (folder / "enabled_plugins").write_text("[].")
    (folder / "rabbitmq.conf").write_text(
        f"listeners.tcp.1 = 127.0.0.1:{port}\nloopback_users = none\nlog.console = false\n"
        "vm_memory_high_watermark.absolute = 512MB\ndisk_free_limit.absolute = 50MB\n"
    )
    environment = {
        **_build_erlang_environment(folder, port),
        "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq.conf"),
        "RABBITMQ_CONF_ENV_FILE": "/dev/null",
        "RABBITMQ_DIST_PORT": str(port + 1),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "enabled_plugins"),
        "RABBITMQ_LOG_BASE": str(folder / "log"),
        "RABBITMQ_MNESIA_BASE": str(folder / "mnesia"),
        "RABBITMQ_NODENAME": f"t{port}@localhost",
        "RABBITMQ_PID_FILE": str(folder / "rabbit.pid"),
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+S 2:2 +sbwt none +sbwtdcpu none +sbwtdio none",
        "RABBITMQ_SERVER_START_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
    }
    names = [find_program("epmd", str(RABBITMQ / "bin")), "-port", str(port + 2), "-address", "127.0.0.1"]
    server = find_program("rabbitmq-server", str(RABBITMQ / "bin"))

    def probe() -> None:
        with socket.create_connection(("127.0.0.1", port), 1) as connection:
            connection.sendall(b"AMQP\x00\x00\x09\x01")
            assert connection.recv(1)

    with (
        run_server(names, folder, lambda: socket.create_connection(("127.0.0.1", port + 2), 1).close()),
        run_server([server], folder, probe, environment),
    ):
        yield f"amqp://guest@127.0.0.1:{port}"


@pytest.fixture(scope="session")
def rabbitmq_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("rabbitmq")


@pytest.fixture(scope="session")
def rabbitmq(rabbitmq_folder: Path) -> Iterator[str]:
    with run_rabbitmq(rabbitmq_folder) as url:
        yield url


@pytest.fixture(scope="session")
def rabbitmqctl(rabbitmq: str, rabbitmq_folder: Path) -> Callable[..., str]:
    """Runs the server's own command line on the server of the fixture `rabbitmq`, and returns its output."""
    port = int(rabbitmq.rpartition(":")[2])
    command = [find_program("rabbitmqctl", str(RABBITMQ / "bin")), "--quiet", "--node", f"t{port}@localhost"]
    environment = _build_erlang_environment(rabbitmq_folder, port)
    return lambda *words: subprocess.check_output([*command, *words], env=environment, text=True)


def _build_erlang_environment(folder: Path, port: int) -> dict[str, str]:
    return {
        **os.environ,
        "HOME": str(folder),
        "PATH": f"{RABBITMQ / 'bin'}:{os.environ['PATH']}",
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": str(port + 2),
    }


# ---- Redis


@contextlib.contextmanager
def run_redis(folder: Path, *flags: str, port: int = 0) -> Iterator[str]:
    """Yields its URL without a database."""
    from redis import Redis
    from redis.exceptions import AuthenticationError

    port = port or reserve_ports(1)
    command = [find_program("redis-server"), "--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder)]

    def probe() -> None:
        with Redis(port=port) as redis, contextlib.suppress(AuthenticationError):
            redis.ping()

    with run_server([*command, "--save", "", "--appendonly", "no", *flags], folder, probe):
        yield f"redis://127.0.0.1:{port}"


@pytest.fixture(scope="session")
def redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with run_redis(tmp_path_factory.mktemp("redis")) as url:
        yield url


# ---- S3


S3_USERS = [
    {
        "name": "me",
        "credentials": [
            {"accessKey": "me", "secretKey": "secret"},
            {"accessKey": "AKIA0123", "secretKey": "guest"},  # for the examples of the documentation
        ],
        "actions": ["Read", "List", "Write"],
    },
    {"name": "anonymous", "actions": ["Read:files", "List:files"]},
]


def open_bucket(url: str) -> "S3Store":
    """A client for the bucket of `run_s3`."""
    from obstore.store import S3Store

    return S3Store(
        "files",
        endpoint=url,
        access_key_id="me",
        secret_access_key="secret",
        client_options={"allow_http": True},
    )


@contextlib.contextmanager
def run_s3(folder: Path) -> Iterator[str]:
    """SeaweedFS with one bucket, `files`, which anyone may read. Yields its URL.

    The access key me has the secret key secret, and may write too. Its Iceberg REST catalog is four ports higher.
    """
    port, grpc = reserve_ports(5), reserve_ports(4)
    (folder / "s3.json").write_text(json.dumps({"identities": S3_USERS}))
    command = [
        *(find_program("weed"), "server", f"-dir={folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"),
        *("-s3", "-s3.config=s3.json", f"-s3.port.iceberg={port + 4}", "-master.telemetry=false"),
        *("-master.raftHashicorp", "-master.electionTimeout=500ms", "-master.volumeSizeLimitMB=64"),
        *("-volume.preStopSeconds=0", "-volume.minFreeSpace=0"),
        *("-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"),
    ]
    for offset, part in enumerate(("s3", "filer", "master", "volume")):
        command += [f"-{part}.port={port + offset}", f"-{part}.port.grpc={grpc + offset}"]

    def probe() -> None:
        """The first request creates the bucket. The second waits until writes work, which takes 20 seconds."""
        first = urllib.request.Request(f"http://127.0.0.1:{port + 1}/buckets/files/a", b"a", method="PUT")
        urllib.request.urlopen(first).close()
        open_bucket(f"http://127.0.0.1:{port}").put("a", b"a")

    with run_server(command, folder, probe, {**os.environ, "WEED_MASTER_VOLUME_GROWTH_COPY_1": "1"}, grace=0):
        yield f"http://127.0.0.1:{port}"


@pytest.fixture(scope="session")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with run_s3(tmp_path_factory.mktemp("s3")) as url:
        yield url


PROXY_USER = "scraper"
PROXY_PASSWORD = "Tr0ub4dor-of-the-proxy"
PROXY_EXIT = "127.0.0.77"
"""The address from which the proxies connect, so that a server can tell their requests from direct ones."""


@contextlib.contextmanager
def run_proxy(program: str, folder: Path, port: int) -> Iterator[str]:
    """Run "tinyproxy" or "microsocks" with a password. Yields its URL, which contains the login."""
    if program == "tinyproxy":
        config = folder / "tinyproxy.conf"
        config.write_text(
            f"Port {port}\nListen 127.0.0.1\nBind {PROXY_EXIT}\nBasicAuth {PROXY_USER} {PROXY_PASSWORD}\n"
        )
        scheme = "http"
        arguments = ["-d", "-c", str(config)]
    else:
        scheme = "socks5"
        arguments = ["-i", "127.0.0.1", "-p", str(port), "-b", PROXY_EXIT, "-u", PROXY_USER, "-P", PROXY_PASSWORD]

    command = [find_program(program), *arguments]
    with run_server(command, folder, lambda: socket.create_connection(("127.0.0.1", port)).close(), grace=0.1):
        yield f"{scheme}://{PROXY_USER}:{PROXY_PASSWORD}@127.0.0.1:{port}"


@pytest.fixture(scope="session")
def tinyproxy(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of an HTTP proxy."""
    with run_proxy("tinyproxy", tmp_path_factory.mktemp("tinyproxy"), reserve_ports(1)) as url:
        yield url


@pytest.fixture(scope="session")
def microsocks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a SOCKS5 proxy."""
    with run_proxy("microsocks", tmp_path_factory.mktemp("microsocks"), reserve_ports(1)) as url:
        yield url
