"""Systems are found by their entry points, and a broken one leaves the others working."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from collect_node.plugin import InvalidOption
from collect_node.schema.connections import ConnectionSpec
from node.base.systems import find_table_option, load_systems
from node.commands.logins.passwords import complete_connection
from node.spec.addresses import InvalidAddress, build_sink, build_source
from node.spec.connections import build_connection, choose_plugin, list_servers
from node.spec.endpoints import describe_endpoint
from plugins.catalog.registry import Registry
from plugins.sql.url import load_dialects

MODULE = """
from collect_node.plugin import AppendSink, PluginOptions, Secret, System

class Options(PluginOptions):
    url: str
    sheet: str
    password: Secret | None = None

class Sink(AppendSink[Options]):
    async def write(self, batch): ...

GOOD = System(title="Ledger", ports={"ledger": 4711}, sink="books", table_option="sheet", password_variable="LEDGER")
THIEF = System(title="Thief", ports={"thief": 1, "postgres": 5432}, sink="books")
BUCKET = System(title="Bucket", ports={"s3": 443}, sink="books")
LONELY = System(title="Lonely", ports={"lonely": 1}, source="books")
LOUD = System(title="Loud", ports={"LOUD": 1}, sink="books")
UNTYPED = System(title="Untyped", ports=["untyped"], sink="books")
SQUATTER = System(title="Squatter", ports={"squatter": 1}, sink="parquet", table_option="table")
"""
POINTS = """
[collect_node.sinks]
books = ledger:Sink
[collect_node.systems]
ledger = ledger:GOOD
thief = ledger:THIEF
bucket = ledger:BUCKET
lonely = ledger:LONELY
loud = ledger:LOUD
untyped = ledger:UNTYPED
squatter = ledger:SQUATTER
mysql = ledger:GOOD
absent = ledger_missing:SYSTEM
wrong = ledger:Sink
"""


@pytest.fixture
def ledger(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    metadata = tmp_path / "ledger-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: a-ledger\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text(POINTS)
    (tmp_path / "ledger.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("ledger", None)


@pytest.mark.usefixtures("ledger")
def test_each_broken_system_has_its_reason_and_the_others_work() -> None:
    reasons = {info.name: str(info.error) for info in load_systems().broken}
    expected = {
        "thief": "the scheme postgres:// is taken by PostgreSQL",
        "bucket": "the scheme s3:// is taken by the file plugins",
        "lonely": "its source 'books' has no entry point",
        "loud": "in lower case",
        "untyped": "a field has the wrong type",
        "mysql": "the name is taken by MySQL",
        "absent": "No module named 'ledger_missing'",
        "wrong": "ledger:Sink is not a collect_node.plugin.System",
    }
    assert reasons.keys() == expected.keys()
    for name, reason in expected.items():
        assert reason in reasons[name]
        assert reasons[name].endswith("correct or uninstall the package a-ledger")
    assert build_sink("postgres://me@db/shop")["plugin"] == "sql"
    assert build_sink("ledger://me@db/shop")["plugin"] == "books"
    assert (find_table_option("books"), find_table_option("parquet")) == ("sheet", "")
    with pytest.raises(InvalidAddress, match="the system thief does not load: the scheme postgres:// is taken"):
        build_sink("thief://db/shop")


@pytest.mark.usefixtures("ledger")
def test_a_system_of_another_package_gives_a_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LEDGER", "hunter2")
    spec = complete_connection(ConnectionSpec(url="ledger://me@db/shop"))
    connection = build_connection("books", "default", spec, Registry.from_entry_points(), granted=True)
    assert connection.spec.password == "hunter2"
    assert list_servers(connection.spec) == [("db", 4711)]
    assert choose_plugin({}, connection.info, "sink") == "books"
    endpoint = describe_endpoint({"plugin": "books", "connection": "books", "sheet": "sales"})
    assert (endpoint.system, endpoint.objects) == ("Ledger", "sales")
    with pytest.raises(InvalidOption, match="Ledger can only be a sink"):
        choose_plugin({}, connection.info, "source")
    with pytest.raises(InvalidAddress, match="Ledger can only be a sink"):
        build_source("ledger://me@db/shop")


def test_the_sql_dialects_have_the_schemes_and_ports_of_their_systems() -> None:
    ports = {scheme: dialect.port for dialect in load_dialects() for scheme in dialect.schemes}
    systems = [system for system in load_systems().by_name.values() if system.source == "sql"]
    assert ports == {scheme: port for system in systems for scheme, port in system.ports.items()}


@pytest.mark.costly
def test_loading_the_systems_imports_no_plugin_and_no_driver() -> None:
    script = """
import sys
from node.base.systems import load_systems
before = set(sys.modules)
assert not load_systems().broken
print(*(set(sys.modules) - before))
"""
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    others = {name for name in loaded if name.partition(".")[0] not in sys.stdlib_module_names}
    assert others == {f"plugins.{name}{part}" for name in load_systems().by_name for part in ("", ".system")}
