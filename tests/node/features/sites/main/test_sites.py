"""Sites join, are fenced and limited, and get their tasks, on real nodes."""

import asyncio
import copy
import itertools
from collections.abc import AsyncIterator
from contextlib import closing
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from hypothesis import given
from hypothesis import strategies as st

from collect_node.client.client import AsyncClient
from collect_node.client.errors import InvalidInput, ProblemError, Unconfirmed
from collect_node.schema.sites import SYNC_PATH, Backlog, SiteReport, TaskReport
from node.features.sites.main.records import SiteRecord
from node.features.sites.protocol.site_tokens import (
    AUTHORITY_NAME,
    begin_certificate,
    build_client_context,
    build_site_headers,
    generate_instance,
    parse_site_token,
)
from tests.node.features.sites.main.caller import SiteCaller, build_task, get_code, join_site
from tests.node.running import RunningNode, wait_until_ready

pytestmark = [pytest.mark.slow, pytest.mark.core]

EVERY_TABLE = {"plugin": "sql", "connection": "till", "schema": "public"}


@pytest.fixture
async def client(node: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.url) as connected:
        yield connected


async def test_a_site_of_an_unsupported_version_is_told_to_upgrade(client: AsyncClient) -> None:
    site = await join_site(client, "outdated")
    status, problem = await site.sync(SiteReport(version="3.0.0"))
    assert (status, "start it with the same data directory" in problem["detail"]) == (409, True)
    assert (await site.sync(SiteReport(version="3.1.0")))[0] == 200


async def test_an_older_site_is_refused_and_its_token_stays_valid(client: AsyncClient) -> None:
    token = (await client.add_site("older")).token
    status, problem = await SiteCaller(token).enroll(protocol=0)
    assert status == 401
    assert "needs a newer version of collect-node" in problem["detail"]
    assert (await SiteCaller(token).enroll())[0] == 200


async def test_token_works_once_and_enrollment_can_be_repeated(client: AsyncClient) -> None:
    invitation = await client.add_site("once", labels={"kind": "once"})
    site, thief = SiteCaller(invitation.token), SiteCaller(invitation.token)
    assert invitation.site.state == "invited"
    assert [(await site.enroll())[0] for _ in range(2)] == [200, 200]
    assert get_code(await thief.enroll()) == (401, "site-token")
    assert get_code(await thief.sync()) == (401, "site-unknown")
    with pytest.raises(ProblemError, match="--replace"):
        await client.add_site("once")
    with pytest.raises(ValueError, match="damaged"):
        parse_site_token(invitation.token[:-9])

    assert (await client.revoke_site("once")).state == "revoked"
    assert get_code(await site.sync()) == (401, "site-revoked")
    again = await join_site(client, "once")
    assert (await again.sync())[0] == 200
    assert get_code(await site.sync()) == (401, "site-unknown")
    assert (await client.get_site("once")).labels == {"kind": "once"}


async def test_credential_and_port_serve_only_sites(client: AsyncClient, node: RunningNode) -> None:
    site = await join_site(client, "confined")
    for path in ("/v1/tasks", "/openapi.json", "/v1/sites", "/v1/site/../sites"):
        assert (await site.send(path, method="GET"))[0] == 404
    assert (await site.send(SYNC_PATH, b"{"))[0] == 400
    assert (await site.send(SYNC_PATH, b" " * (1 << 20) + b"{}"))[0] == 413
    async with aiohttp.ClientSession() as session:
        with pytest.raises(aiohttp.ClientConnectorCertificateError):
            await session.get(site.url)
    site.url = node.url
    assert (await site.send("/v1/sites", method="GET"))[0] == 401


async def test_certificate_names_the_hosts_that_sites_dial(client: AsyncClient) -> None:
    direct = (await client.add_site("direct")).urls[0]
    site = SiteCaller((await client.add_site("forwarded", urls=[direct.replace("127.0.0.1", "localhost")])).token)
    assert (await site.enroll())[1]["urls"] == [site.url]
    with pytest.raises(ProblemError, match="HTTPS"):
        await client.add_site("plain", urls=["http://example.com"])


async def test_many_long_hosts_do_not_spoil_the_certificate(tmp_path: Path) -> None:
    with closing(RunningNode(tmp_path)) as main:
        async with AsyncClient(main.url) as client:
            for number in range(32):
                urls = [f"https://{'.'.join(['x' * 55] * 4)}.n{number}-{index}.com" for index in range(16)]
                await client.add_site(f"long-{number}", urls=urls)
            assert (await SiteCaller((await client.add_site("berlin")).token).enroll())[0] == 200


@pytest.mark.parametrize("path", [SYNC_PATH, "/v1/site/deliveries?task={}"], ids=["sync", "delivery"])
async def test_revocation_ends_a_request_that_was_held_open(client: AsyncClient, path: str) -> None:
    name = f"held-{len(path)}"
    site, task = await join_site(client, name, kind=name), await client.submit_task(build_task(name, {"kind": name}))
    await site.wait_for_assignment(name)

    async def send_slowly() -> AsyncIterator[bytes]:
        yield b"{"
        await client.get_site(name)
        await client.revoke_site(name)
        yield b"}"

    url, headers = site.url + path.format(task.id), build_site_headers(site.credential, site.instance)
    async with (
        aiohttp.ClientSession() as session,
        session.post(url, data=send_slowly(), headers=headers, ssl=site.context) as response,
    ):
        assert response.status == 401


async def test_operator_may_use_an_own_certificate(tmp_path: Path) -> None:
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    private, name = Ed25519PrivateKey.generate(), x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    builder = begin_certificate(AUTHORITY_NAME, private.public_key(), private.public_key())
    cert.write_bytes(builder.add_extension(name, critical=False).sign(private, None).public_bytes(Encoding.PEM))
    key.write_bytes(private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    with closing(RunningNode(tmp_path, settings={"sites.tls_cert": str(cert), "sites.tls_key": str(key)})) as main:
        async with AsyncClient(main.url) as client:
            site = SiteCaller((await client.add_site("berlin")).token)
        with pytest.raises(aiohttp.ClientConnectorCertificateError):
            await site.enroll()
        site.context = build_client_context(site.token.authority, cert)
        assert (await site.enroll())[0] == 200


async def test_tenant_sees_only_its_sites_and_they_get_only_its_tasks(client: AsyncClient, node: RunningNode) -> None:
    await client.create_tenant("north", {})
    await client.add_site("not-north")
    await client.submit_task(build_task("for-default", {"kind": "tenant"}))
    token = await client.create_access_token("north", role="admin", tenant="north")
    async with AsyncClient(node.url, token=token.token) as north:
        site = await join_site(north, "oslo", kind="tenant")
        await north.submit_task(build_task("for-north", {}))
        await site.sync_until(lambda has: has.keys() == {"for-north"})
        assert [other.name for other in await north.list_sites()] == ["oslo"]
        with pytest.raises(ProblemError, match="no site"):
            await north.revoke_site("not-north")
        for request in (north.get_site("not-north"), north.relabel_site("not-north", {"a": "b"})):
            with pytest.raises(ProblemError, match="no site"):
                await request
        with pytest.raises(ProblemError, match="no task"):
            await north.list_sites(task="for-default")
        with pytest.raises(ProblemError, match="no site"):
            await north.control_task("for-north", "pause", site="not-north")
        with pytest.raises(ProblemError, match="taken"):
            await north.add_site("not-north", replace=True)


async def test_one_of_two_clones_works_until_it_is_offline(client: AsyncClient) -> None:
    first = await join_site(client, "cloned")
    second = copy.copy(first)
    first.instance, second.instance = generate_instance(), generate_instance()
    assert (await first.sync())[0] == 200
    assert (await client.get_site("cloned")).warnings == []
    assert get_code(await second.sync()) == (409, "site-fenced")
    assert "refused" in (await client.get_site("cloned")).warnings[0]

    await client.change_settings({"sites.offline_after": 0.1, "sites.interval": 0.1})
    try:
        await second.sync_until(lambda _: True)
    finally:
        await client.change_settings({"sites.offline_after": None, "sites.interval": None})
    assert "took over" in (await client.get_site("cloned")).warnings[0]
    assert get_code(await first.sync()) == (409, "site-fenced")

    third = copy.copy(second)  # it knows the registered instance
    third.instance, third.computer, third.is_copy = generate_instance(), "other", True
    assert get_code(await third.sync()) == (409, "site-cloned")
    third.is_copy = False  # it was moved after the site had stopped
    assert (await third.sync())[0] == 200


async def test_an_identical_clone_and_its_original_never_take_turns(client: AsyncClient) -> None:
    original = await join_site(client, "twin")
    clone = copy.copy(original)
    clone.instance = generate_instance()
    clone.is_restored = True
    assert get_code(await clone.sync()) == (409, "site-fenced")

    await client.change_settings({"sites.offline_after": 0.1, "sites.interval": 0.1})
    try:
        await clone.sync_until(lambda _: True)
        while (await client.get_site("twin")).state != "offline":
            await asyncio.sleep(0.05)
        original.uptime = 3600
        report = SiteReport(tasks=[TaskReport(task="any", state="running", backlog=Backlog(records=40))])
        for _ in range(2):  # the first request may have been under way
            assert get_code(await original.sync(report)) == (409, "site-cloned")
    finally:
        await client.change_settings({"sites.offline_after": None, "sites.interval": None})
    refusal, takeover = (await client.get_site("twin")).warnings
    assert "keeps 40 undelivered rows" in refusal
    assert "took over" in takeover


async def test_a_site_and_the_main_mesh_may_use_the_same_names(client: AsyncClient) -> None:
    await client.add_connection("same", "sqlite:same.db")
    table = {"plugin": "sql", "connection": "same", "table": "sales"}
    task = await client.submit_task(build_task("namesakes", {"kind": "none"}, source=table, sink=table))
    assert task.name == "namesakes"


async def test_replacing_a_site_that_holds_back_columns_needs_a_confirmation(client: AsyncClient) -> None:
    await client.submit_task(build_task("masked", {"kind": "clinic"}))
    site = await join_site(client, "clinic", kind="clinic")
    task = (await site.wait_for_assignment("masked")).task
    await site.sync(SiteReport(tasks=[TaskReport(task=task, state="running", held_back=2)]))
    with pytest.raises(Unconfirmed, match=r"would copy the new tables and columns that masked holds back \(2\)"):
        await client.add_site("clinic", replace=True)


async def test_flood_is_refused_and_others_are_not(client: AsyncClient) -> None:
    loud, quiet = await join_site(client, "loud"), await join_site(client, "quiet")
    await client.change_settings({"sites.request_rate": "1/h"})
    try:
        assert 429 in [status for status, _ in await asyncio.gather(*(loud.sync() for _ in range(5)))]
        assert (await quiet.sync())[0] == 200
    finally:
        await client.change_settings({"sites.request_rate": None})


async def test_commands_reach_all_sites_or_one(client: AsyncClient) -> None:
    spec = build_task("orders", {"kind": "shop"}, schedule="every 1s")
    task = await client.submit_task(spec)
    one, two = await join_site(client, "one", kind="shop"), await join_site(client, "two", kind="shop")
    assignment = await one.wait_for_assignment("orders", task=task.id)
    assert assignment.spec == {"name": "orders", "schedule": "every 1s", "source": spec["source"]}
    assert (await one.sync())[1]["assignments"] is None

    await client.control_task("orders", "pause")
    await client.control_task("orders", "resume", site="two")
    await client.control_task("orders", "run")
    await client.control_task("orders", "run", {"full_refresh": True}, site="one", yes=True)
    await client.control_task("orders", "run", {"full_refresh": True, "streams": ["a*"]}, yes=True)
    await client.control_task("orders", "run", {"accept_sink": True}, site="two", yes=True)
    await client.control_task("orders", "retry", site="one")
    await client.control_task("orders", "retry", {"dead_letters": True})
    common: dict[str, Any] = {"runs": 1, "replays": 1, "stream_refreshes": {"a*": 1}}
    await one.wait_for_assignment("orders", paused=True, generation=1, retries=1, accepts=0, **common)
    await two.wait_for_assignment("orders", paused=False, generation=0, retries=0, accepts=1, **common)

    await client.control_task("orders", "resume")
    await client.replace_task("orders", spec | {"source": spec["source"] | {"table": "returns"}}, yes=True)
    await one.wait_for_assignment("orders", paused=False, generation=2)
    assert (await client.control_task("orders", "cancel")).state == "cancelled"
    await two.wait_for_assignment("orders", paused=True, generation=1)
    task = await client.control_task("orders", "run")
    await two.wait_for_assignment("orders", paused=False, runs=2)
    assert (task.state, task.reason, task.run) == ("scheduled", "runs at the sites with kind=shop", None)

    await client.relabel_site("two", {"kind": None})
    await two.sync_until(lambda has: "orders" not in has)
    with pytest.raises(ProblemError, match="labels do not match"):
        await client.control_task("orders", "pause", site="two")
    await client.delete_task("orders")
    await one.sync_until(lambda has: "orders" not in has)
    await client.submit_task(spec)
    await one.wait_for_assignment("orders", paused=False, generation=3)

    await client.control_tenant("default", "pause")
    await one.wait_for_assignment("orders", paused=True)
    await client.control_tenant("default", "resume")
    await one.wait_for_assignment("orders", paused=False)


async def test_reports_are_sanitized_and_shown(client: AsyncClient) -> None:
    task = await client.submit_task(build_task("reported", {"kind": "report"}))
    site = await join_site(client, "reporter", kind="report")
    await site.wait_for_assignment("reported")
    backlog = Backlog(records=7, bytes=-1, current_at=900, delivered_records=10**30)
    own = TaskReport(task=task.id, state="failed", error="\x1b[2J" + "x" * 9999, warnings=["w"] * 99, backlog=backlog)
    await site.sync(SiteReport(version="2\n", at=1000, tasks=[own, TaskReport(task="other", state="running")]))
    (shown,) = await client.list_sites(task="reported", label={"kind": "report"})
    (line,) = shown.tasks
    assert (shown.state, shown.version, shown.backlog_records, shown.backlog_bytes) == ("online", "2 ", 7, 0)
    assert (line.error or "").isprintable()
    assert (len(line.error or ""), len(line.warnings)) == (1000, 5)
    assert (line.data_age or 0) >= 100


@pytest.mark.parametrize(
    ("change", "pointer"),
    [
        ({"name": None}, "/name"),
        ({"sites": {"kind": "a,b"}}, "/sites/kind"),
        ({"after": ["other"]}, "/after"),
        ({"transform": [{"plugin": "schema", "new_fields": "freeze"}]}, "/transform"),
        (
            {"source": EVERY_TABLE, "sink": {"plugin": "redis", "url": "redis://a.com", "list": "{stream}"}},
            "/sink/list",
        ),
        ({"sink": {"plugin": "rabbitmq", "url": "amqp://example.com", "routing_key": "{item}"}}, "/sink/routing_key"),
        ({"source": EVERY_TABLE, "sink": {"plugin": "kafka", "url": "kafka://a.com/{stream}"}}, "/sink/topic"),
        ({"sink": {"plugin": "kafka", "url": "kafka://a.com"}}, "/sink/topic"),
        ({"steps": [{"sql": "ANALYZE"}]}, "/steps"),
        ({"diff": {"schedule": "every 1h"}}, "/diff"),
        ({"sink": [{"plugin": "http", "url": "https://example.com"}] * 2}, "/sink"),
        ({"sink": {"connection": "missing", "table": "sales"}}, "/sink/connection"),
        ({"source": {"connection": "till", "table": "sales"}}, "/source/plugin"),
        ({"source": {"plugin": "sql", "connection": "till", "tabel": "sales"}}, "/source/tabel"),
        ({"source": {"plugin": "csv", "path": "a.csv", "delimitr": ";"}}, "/source/delimitr"),
    ],
)
async def test_submit_refuses(client: AsyncClient, change: dict[str, Any], pointer: str) -> None:
    with pytest.raises(ProblemError) as refused:
        await client.submit_task(build_task("wrong", {}) | change)
    assert pointer in [item.pointer for item in refused.value.problem.errors]


@pytest.mark.parametrize(
    "source",
    [
        {"plugin": "csv", "path": "till:missing/*.csv"},
        {"plugin": "csv", "connection": "bucket", "path": "sales/*.csv"},
        {"plugin": "sql", "url": "postgresql://till@localhost/till", "password": {"secret": "TILL"}, "table": "sales"},
        {"plugin": "postgresql-changes", "connection": "till", "table": "sales"},
        {"plugin": "mysql-changes", "connection": "till", "table": "sales"},
        {"plugin": "mongodb", "connection": "till", "collection": "sales"},
        {"plugin": "http", "connection": "api", "url": "/orders"},
        {"plugin": "rabbitmq", "connection": "broker", "queue": "sales"},
        {"plugin": "exec", "program": "export-sales"},
    ],
)
async def test_source_needs_nothing_of_the_main_mesh(client: AsyncClient, source: dict[str, Any]) -> None:
    mode = "incremental" if source["plugin"].endswith(("changes", "mq")) else "full"
    spec = build_task("remote", {"kind": "none"}, source=source, mode=mode)
    await client.plan_task(spec)
    await client.submit_task(spec)
    try:
        task = await client.get_task("remote")
        assert (task.state, task.spec["source"]) == ("scheduled", source)
        assert task.reason == "runs at the sites with kind=none"
        await client.explain_task("remote")
    finally:
        assert (await client.delete_task("remote")).warnings == []


async def test_what_needs_the_source_is_refused(client: AsyncClient) -> None:
    spec = build_task("far", {"kind": "none"})
    await client.submit_task(spec)
    local = {"name": "near", "source": {"plugin": "http", "url": "https://example.com"}, "sink": spec["sink"]}
    for request in (
        client.try_task(spec),
        client.reset_state("far", yes=True),
        client.backfill_task("far", 1, 2),
        client.discard_dead_letters("far", yes=True),
        client.submit_task(local | {"after": ["far"]}),
        client.replace_task("far", local | {"name": "far"}),
    ):
        with pytest.raises(ProblemError, match="sites"):
            await request
    with pytest.raises(InvalidInput, match="no run to wait for"):
        await client.wait("far")


async def test_any_node_answers_and_a_restart_forgets_nothing(tmp_path: Path) -> None:
    with closing(RunningNode(tmp_path)) as first:
        with closing(RunningNode(tmp_path, "second", join=first.token)) as second:
            await wait_until_ready(first.app, second.app)
            async with asyncio.timeout(120), AsyncClient(first.url) as client, AsyncClient(second.url) as other:
                await client.submit_task(build_task("sales", {}))
                site = await join_site(client, "berlin")
                while len(urls := (await site.sync())[1].get("urls", ())) < 2:  # a node may answer late
                    await asyncio.sleep(0.1)
                for site.url in urls:
                    site.digest, site.assignments = "", {}
                    await site.wait_for_assignment("sales")
                    await site.sync(SiteReport(version=site.url))
                    while {(await at.get_site("berlin")).version for at in (client, other)} != {site.url}:
                        await asyncio.sleep(0.1)
                seen = (await client.get_site("berlin")).last_seen
        port = (first.app.config.node.data_dir / "site-port").read_text().strip()
    with closing(RunningNode(tmp_path)) as restarted:
        async with AsyncClient(restarted.url) as client:
            assert (await client.get_site("berlin")).last_seen == seen
        site.url, site.digest, site.assignments = f"https://127.0.0.1:{port}", "", {}
        if (restarted.app.config.node.data_dir / "site-port").read_text().strip() == port:  # unless it was taken
            await site.wait_for_assignment("sales")


async def test_node_that_is_behind_a_site_withholds_assignments(client: AsyncClient) -> None:
    site = await join_site(client, "ahead")
    site.digest = "999999-0"
    assert (await site.sync())[1]["assignments"] is None


_small = st.integers(0, 2)
_records = st.builds(
    lambda invitation, token, enrolled, starts, labels, revoked: SiteRecord(
        name="a", tenant="t", created=0, invitation=invitation, token=bytes([token]), expires=token,
        credential=b"c" * enrolled, enrolled=enrolled, starts=starts, labels={"k": str(labels)},
        labels_version=labels // 2, revoked=revoked,
    ),
    _small, _small, _small, _small, _small, st.booleans(),
)  # fmt: skip


@given(st.lists(_records, min_size=3, max_size=3))
def test_records_merge_in_any_order(copies: list[SiteRecord]) -> None:
    merged = [a.merge(b).merge(c) for a, b, c in itertools.permutations(copies)]
    assert all(record == merged[0] == record.merge(copies[0]) for record in merged)
