"""What a site refuses of a hostile main mesh, and where it listens."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node._plugin.traits import SinkTraits
from collect_node.plugin import Permanent
from collect_node.schema.connections import ConnectionSpec
from collect_node.schema.sites import SITE_PROTOCOL, AssignedSink, Assignment, SyncAnswer
from collect_node.schema.spec import PlacementSpec
from node.config.config import load_config
from node.execution.host.sandbox import AssignmentRules
from node.features.sites.protocol.site_tokens import SiteToken
from node.features.sites.protocol.traits import build_buffer_table
from node.features.sites.uplink.agent import decode_answer
from node.features.sites.uplink.assignments import check_assignment
from node.features.sites.uplink.buffer import Log
from node.features.sites.uplink.forwarder import DeliveryFailed, _add_remedy
from node.features.sites.uplink.startup import build_policy, prepare_site
from node.spec.check import CheckedSpec, SpecChecker
from node.spec.connections import build_connection
from node.spec.model import SpecContext
from node.spec.problems import InvalidSpec
from plugins.catalog.registry import Registry
from plugins.shared.network.net import NetworkRules

REGISTRY = Registry.from_entry_points()
TOKEN = SiteToken(name="berlin", secret=b"s", authority=b"a", urls=(), protocol=SITE_PROTOCOL).to_text()
URLS = {"till": "postgresql://u:p@10.0.0.1/till", "api": "https://t@shop.lan/v1", "payroll": "mysql://u@10.0.0.2/pay"}
URLS["file"] = "sqlite:till.db"
CRAWL = {"plugin": "crawl", "urls": ["https://example.com/"], "fields": {"a": "a"}}
CONTEXT = SpecContext(
    roots={"default": False, "exports": False},
    secrets=frozenset({"SALT", "ADMIN", "upstream.KEY"}),
    programs=frozenset({"orders", "backup", "a.py:clean#01", "a.py:other#02"}),
    nodes=frozenset({"me"}),
    connections={
        f"{name}@default": build_connection(name, "default", ConnectionSpec(url=url), REGISTRY, granted=True).info
        for name, url in URLS.items()
    },
)
GRANTS = {
    "CONNECTIONS": "till,api,file",
    "ROOTS": "exports",
    "SECRETS": "SALT",
    "PROGRAMS": "orders,a.py:clean",
    "TOKEN": TOKEN,
}
TILL = {"connection": "till", "table": "sales"}


def build_assignment(spec: dict[str, Any]) -> Assignment:
    sink = AssignedSink(traits=SinkTraits(modes=("append", "replace")))
    return Assignment(task="t", name="sales", created_ms=1, spec=spec, sink=sink)


def check(spec: dict[str, Any], folder: Path) -> CheckedSpec:
    environ = {f"COLLECT_UPSTREAM__{key}": value for key, value in GRANTS.items()}
    policy, assignment = build_policy(load_config(None, environ, {}, cwd=folder)), build_assignment(spec)
    assert policy is not None
    sink = build_buffer_table(assignment)
    return check_assignment(
        assignment, sink, placement=PlacementSpec(nodes=["me"]), policy=policy, registry=REGISTRY, context=CONTEXT
    )


def call_function(function: str, digest: str) -> dict[str, Any]:
    return {"source": TILL, "transform": [{"plugin": "python", "function": function, "digest": digest}]}


@pytest.mark.parametrize(
    ("function", "digest", "reason"),
    [("a.py:other", "02", "does not allow this function"), ("a.py:clean", "02", "not that of this digest")],
)
def test_refuses_code_that_the_owner_has_not_listed(function: str, digest: str, reason: str, tmp_path: Path) -> None:
    with pytest.raises(InvalidSpec) as refusal:
        check(call_function(function, digest), tmp_path)
    assert reason in refusal.value.items[0].message


def mask_with(secret: str) -> dict[str, Any]:
    return {"source": TILL, "transform": [{"plugin": "fields", "mask": {"a": "hash"}, "mask_key": {"secret": secret}}]}


def test_a_new_computer_says_that_it_cannot_check_the_mask_key() -> None:
    def explain_block(spec: dict[str, Any]) -> str:
        failure = DeliveryFailed("", "sink-foreign")
        return str(_add_remedy(failure, (build_assignment(spec), "t"), "", Log(created_ms=1), replayable=True))

    assert "mask_key" in explain_block(mask_with("SALT"))
    assert "mask_key" not in explain_block({"source": TILL})


@pytest.mark.parametrize(
    "spec",
    [
        {"source": TILL, "tenant": "default", "isolated": False, "on_partition": "pause"},
        {"source": {"connection": "api", "url": "orders", "params": {"payment_method": "card"}}},
        {"source": {"connection": "file", "table": "sales"}},
        {"source": {"plugin": "csv", "path": "exports:*.csv"}},
        {"source": {"plugin": "exec", "program": "orders"}},
        mask_with("SALT"),
        call_function("a.py:clean", "01"),
    ],
)
def test_accepts_what_the_owner_has_listed(spec: dict[str, Any], tmp_path: Path) -> None:
    local = check(spec, tmp_path).spec
    assert (local.tenant, local.isolated, local.placement.nodes) == ("upstream", True, ["me"])


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ({"source": {"connection": "payroll", "table": "staff"}}, "does not allow the connection"),
        ({"source": TILL | {"url": "postgresql://evil.example.com/till"}}, "cannot be used with connection"),
        ({"source": TILL | {"url": "postgresql://evil/x", "connection_url": "postgresql://evil/x"}}, "cannot be used"),
        ({"source": TILL | {"tls": "off"}}, "cannot be used with connection"),
        ({"source": TILL | {"compares": {"task": "t", "repair": True}}}, "not an option"),
        ({"source": {"connection": "api", "url": "https://evil.example.com/"}}, "outside the connection"),
        ({"source": {"connection": "api", "headers": {"Host": "evil.example.com"}}}, "not that of its connection"),
        ({"source": {"connection": "api", "method": "POST"}}, "only GET"),
        ({"source": {"connection": "api", "headers": {"X-HTTP-Method-Override": "DELETE"}}}, "only GET"),
        ({"source": {"connection": "api", "url": "orders?%5Fmethod=DELETE"}}, "only GET"),
        ({"source": {"connection": "api", "plugin": "feed", "headers": {"X-HTTP-Method": "DELETE"}}}, "only GET"),
        ({"source": {"connection": "file", "plugin": "lines"}}, "/source"),
        ({"source": {"connection": "file", "plugin": "iceberg"}}, "/source"),
        ({"source": CRAWL | {"download": {"fields": ["a"], "path": "exports:bin"}}}, "read-only"),
        ({"source": {"plugin": "http", "url": "http://127.0.0.1:8700/v1/tasks"}}, "allows no addresses"),
        ({"source": {"plugin": "csv", "path": "private.csv"}}, "does not allow the root"),
        ({"source": {"plugin": "exec", "program": "backup"}}, "does not allow the program"),
        *((mask_with(secret), "secret") for secret in ("ADMIN", "upstream.KEY", "till@default", "program:orders")),
        *(({"source": TILL, key: []}, "cannot be used at this site") for key in ("steps", "sink", "placement", "diff")),
        ({"source": 3}, "source"),
    ],
)
def test_refuses_everything_else(spec: dict[str, Any], reason: str, tmp_path: Path) -> None:
    with pytest.raises(InvalidSpec) as error:
        check(spec, tmp_path)
    assert reason in repr(error.value.items)


@pytest.mark.parametrize("value", [b"[" * 100 + b"]" * 100, b"[" * 99_999, b"9" * 30, b'"\xff"'], ids=range(4))
def test_refuses_an_answer_that_it_could_not_store(value: bytes) -> None:
    body = msgspec.json.encode(SyncAnswer(assignments=[build_assignment({"source": "VALUE"})]))
    assert decode_answer(body).assignments
    with pytest.raises(msgspec.DecodeError):
        decode_answer(body.replace(b'"VALUE"', value))


def test_no_other_task_may_use_the_buffer() -> None:
    task = {"source": {"plugin": "bench"}, "sink": build_buffer_table(build_assignment({}))}
    with pytest.raises(InvalidSpec) as error:
        SpecChecker(REGISTRY, CONTEXT).check_task_object(task)
    assert "only for the tasks that a site gets" in repr(error.value.items)


def test_an_address_must_be_allowed_for_the_node_and_for_the_main_mesh() -> None:
    rules = AssignmentRules(NetworkRules(allow=["10.0.0.0/8"]), "upstream", ("10.1.0.0/16", "127.0.0.0/8", "8.8.8.8"))
    for address in ("10.1.2.3", "8.8.8.8"):
        rules.check_address("host", address)
    for address in ("10.2.0.1", "127.0.0.1", "1.1.1.1", "::ffff:10.2.0.1"):
        with pytest.raises(Permanent):
            rules.check_address("host", address)


def test_a_site_stays_off_the_local_network_unless_it_has_a_mesh(tmp_path: Path) -> None:
    def prepare(flags: dict[str, Any], *, joins: bool = False) -> tuple[bool, bool]:
        config = load_config(None, {}, {"node.data_dir": str(tmp_path), **flags}, cwd=tmp_path)
        mesh = prepare_site(config, joins=joins).mesh
        return mesh.bind.is_wildcard, mesh.mdns

    assert prepare({}) == prepare({"upstream.token": TOKEN}, joins=True) == (True, True)
    assert prepare({"upstream.token": TOKEN}) == (False, False)
    assert prepare({"upstream.token": TOKEN, "mesh.bind": "0.0.0.0:8701"}) == (True, False)
    (tmp_path / "upstream.state").touch()
    assert prepare({}) == (False, False)
