"""A real node, its commands, and receivers on loopback."""

import asyncio
import email
import email.policy
import json
import re
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Literal

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import encode

from collect_node import AsyncClient, ProblemError
from collect_node.schema.alerts import Alert, AlertSetup, AlertStatus, Silence
from node.execution.host.secrets import Secrets
from node.service import Service
from node.services.alerts.delivery import AlertSender, DeliveryError
from node.services.alerts.messages import AlertMessage
from node.services.alerts.settings import Receiver
from node.services.catalog import SERVICES
from plugins.shared.network.net import NetworkRules
from tests.node.running import RunningNode, install_plugins, wait_for_task, wait_until_ready
from tests.node.services.alerts.commands import run_cli
from tests.node.services.alerts.inbox import WebhookInbox, configure_alerts, serve_inbox, wait_for_alert
from tests.node.services.alerts.sources import build_registry
from tests.scenarios.mesh import wait_until
from tests.support.waiting import HANG_TIMEOUT
from tests.tools.reference import ROOT

WARNINGS: list[str] = []


class WarningService(Service):
    def list_warnings(self) -> Iterable[str]:
        return list(WARNINGS)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with install_plugins(build_registry):
        new_node = RunningNode(tmp_path_factory.mktemp("alerts"), services=(*SERVICES, WarningService))
    with closing(new_node):
        new_node.run(wait_until_ready(new_node.app))
        yield new_node


@pytest.fixture
async def client(node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    monkeypatch.setenv("COLLECT_URL", node.url)
    async with AsyncClient([node.url]) as api_client:
        yield api_client


@pytest.fixture
async def inbox(client: AsyncClient) -> AsyncIterator[WebhookInbox]:
    """The receiver `ops`."""
    async with serve_inbox() as webhook:
        await configure_alerts(
            client, {"wait": 0, "resolve_after": 0, "repeat": 0, "receivers.ops": {"url": webhook.url}}
        )
        yield webhook
        setup = await client.request("GET", "/v1/alerts/setup", AlertSetup)
        await configure_alerts(client, {f"receivers.{name}": None for name in setup.receivers})


async def flush_alerts(inbox: WebhookInbox, name: str) -> None:
    """Afterwards, all that was due before has been sent."""
    for text in (f"{name} once", f"{name} twice"):
        assert await run_cli(f"alert send '{text}' --for 1d") == 0
        await inbox.wait_for_message(text)


def make_task(name: str, records: int, **more: Any) -> dict[str, Any]:
    return {
        "name": name,
        "source": {"plugin": "bench", "records": records},
        "sink": {"plugin": "discard"},
        **more,
    }


@pytest.mark.costly
async def test_a_silenced_failure_is_sent_after_the_silence_and_resolved(
    client: AsyncClient, inbox: WebhookInbox
) -> None:
    assert await run_cli("alert silence --tasks 'shop-*' --for 1h") == 0
    await wait_for_task(client, (await client.submit_task(make_task("shop-a", 1, expect={"records": 5}))).id)
    assert (await wait_for_alert(client, "shop-a failed")).silenced
    await flush_alerts(inbox, "silenced")
    assert inbox.find_bodies("shop-a") == []
    (silence,) = await client.request("GET", "/v1/silences", list[Silence])
    assert await run_cli(f"alert unsilence {silence.id}") == 0
    first = await inbox.wait_for_message("shop-a")
    assert (first["version"], first["status"], first["commonLabels"]["severity"]) == (
        "4",
        "firing",
        "critical",
    )
    assert await run_cli("task delete shop-a --yes") == 0
    second = await inbox.wait_for_message("shop-a", count=2)
    assert (second["status"], second["groupKey"]) == ("resolved", first["groupKey"])


@pytest.mark.costly
async def test_the_warning_of_a_service_is_repeated_until_it_is_acknowledged(
    client: AsyncClient, inbox: WebhookInbox
) -> None:
    await configure_alerts(client, {"repeat": 0.1})
    WARNINGS[:] = ["the tape is 9 minutes old"]
    alert = await wait_for_alert(client, "the tape")
    WARNINGS[:] = ["the tape is 10 minutes old"]
    await inbox.wait_for_message("the tape", count=2)
    assert await run_cli(f"alert ack {alert.id}") == 0
    await flush_alerts(inbox, "under way")
    sent_before = len(inbox.find_bodies("the tape"))
    await flush_alerts(inbox, "acknowledged")
    WARNINGS.clear()
    assert (await inbox.wait_for_message("the tape", count=sent_before + 1))["status"] == "resolved"


@pytest.mark.costly
async def test_rules_and_bounds_fire_until_a_run_is_marked_normal(client: AsyncClient, inbox: WebhookInbox) -> None:
    await configure_alerts(client, {"rules.few": {"metric": "records", "below": 10, "tasks": "feed"}})
    await client.submit_task(make_task("feed", 7, schedule="0 0 1 1 *", expect={"max_records": 5}))
    await client.control_task("feed", "run")
    await inbox.wait_for_message("feed: records is below 10")
    await inbox.wait_for_message("7 rows, but expect.max_records is 5")
    assert await run_cli("alert normal feed") == 0
    assert (await inbox.wait_for_message("too many rows", count=2))["status"] == "resolved"
    assert await run_cli("alert normal feed") != 0
    assert await run_cli("alert normal feed --undo") == 0
    assert (await inbox.wait_for_message("too many rows", count=3))["status"] == "firing"


@pytest.mark.costly
async def test_a_broken_receiver_has_a_fallback_and_is_an_alert(
    client: AsyncClient, inbox: WebhookInbox, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("node.services.alerts.lifecycle.MAX_RETRY_DELAY", 0)
    spares = {
        f"receivers.for-{name}": {"url": f"{inbox.url}/{name}", "fallback_for": name} for name in ("pager", "ops")
    }
    await configure_alerts(client, {"receivers.pager": {"url": f"{inbox.url}/broken", "tenant": "sales"}, **spares})
    assert await run_cli("alert send 'wrong prices' --tenant sales") == 0
    await inbox.wait_for_message("wrong prices", "/pager")
    await inbox.wait_for_message("alerts do not reach the receiver pager")
    assert inbox.find_bodies(path="/ops") == []
    alert = await wait_for_alert(client, "wrong prices")
    assert [await run_cli(f"alert {words}") for words in ("list", f"show {alert.id}", "test pager")] == [
        0,
        0,
        1,
    ]
    assert all("the status 500" in text for text in capsys.readouterr())


async def test_heartbeat_and_alertmanager_receivers_work_and_obey_secrets(
    client: AsyncClient, inbox: WebhookInbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLLECT_SECRET_KEY", "sesame")
    manager = {"kind": "alertmanager", "url": inbox.url, "password": {"secret": "KEY"}}
    await configure_alerts(
        client,
        {"receivers.am": manager, "receivers.alive": {"kind": "heartbeat", "url": f"{inbox.url}/ping"}},
    )
    assert await run_cli("alert test am") == 0
    assert (await inbox.wait_for_message("This is a test", "/api/v2/alerts"))[0]["labels"]["alertname"] == "test"
    assert "Bearer sesame" in {request.headers.get("Authorization") for request, _ in inbox.requests}
    await inbox.wait_for_message(path="/ping")
    monkeypatch.setenv("COLLECT_SECRET_KEY__HOSTS", "example.org")
    assert await run_cli("alert test am") == 1


@pytest.mark.costly
@pytest.mark.parametrize(
    ("kind", "field"),
    [("webhook", "errcode"), ("webhook", "code"), pytest.param("apprise", "code", marks=pytest.mark.slow)],
)
async def test_a_refusal_with_status_200_fails_and_the_answer_is_shown(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], kind: str, field: str
) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        return web.json_response({field: code, "errmsg": f"about {request.path}"})

    monkeypatch.setattr("node.services.alerts.delivery.TIMEOUT", 120)
    async with RawTestServer(answer) as server:
        scheme = "http" if kind == "webhook" else "json"
        monkeypatch.setenv("COLLECT_SECRET_ROBOT", f"{scheme}://127.0.0.1:{server.port}/canary-token")
        await configure_alerts(client, {"receivers.robot": {"kind": kind, "url": {"secret": "ROBOT"}}})
        for code in (300001, 0):
            assert await run_cli("alert test robot") == (1 if code else 0)
            printed = "".join(capsys.readouterr())
            assert f'"{field}": {code}' in printed
            assert "canary" not in printed


@pytest.mark.costly
@pytest.mark.usefixtures("inbox")
async def test_mail_arrives_but_no_password_travels_without_tls(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    mails: asyncio.Queue[bytes] = asyncio.Queue()

    async def smtp(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers = {b"ehlo": b"250-hello\r\n250 AUTH PLAIN", b"auth": b"235 ok", b"quit": b"221 bye"}
        with closing(writer):
            writer.write(b"220 hello\r\n")
            async for line in reader:
                if line.lower().startswith(b"data"):
                    writer.write(b"354 go on\r\n")
                    mails.put_nowait(await reader.readuntil(b"\r\n.\r\n"))
                writer.write(answers.get(line[:4].lower(), b"250 ok") + b"\r\n")

    monkeypatch.setenv("COLLECT_SECRET_KEY", "sesame")
    async with await asyncio.start_server(smtp, "127.0.0.1", 0) as server:
        url = f"smtp://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        mail = {"kind": "email", "url": url, "from": "a@x.test", "to": ["b@x.test"], "tenant": "post"}
        login = {**mail, "user": "me", "password": {"secret": "KEY"}, "tenant": "nobody"}
        await configure_alerts(client, {"receivers.mail": mail, "receivers.login": login})
        assert await run_cli("alert send 'Zürich\nBcc: c@x.test' --tenant post") == 0
        got = email.message_from_bytes(await asyncio.wait_for(mails.get(), HANG_TIMEOUT), policy=email.policy.default)
        assert (got["Subject"], got["Bcc"]) == ("[firing] post: Zürich Bcc: c@x.test", None)
        assert await run_cli("alert test login") == 1


@pytest.mark.costly
async def test_a_tenant_sees_and_silences_only_its_own(node: RunningNode, client: AsyncClient) -> None:
    assert await run_cli("tenant create north") == 0
    assert await run_cli("alert send 'of the mesh'") == 0
    foreign = await wait_for_alert(client, "of the mesh")
    token = await client.create_access_token("north", role="operator", tenant="north")
    async with AsyncClient([node.url], token.token) as north:
        assert await north.request("GET", "/v1/alerts", list) == []
        with pytest.raises(ProblemError, match="there is no alert"):
            await north.request("POST", f"/v1/alerts/{foreign.id}/resolve", dict)
        silence = await north.request("POST", "/v1/silences", Silence, body=encode({"expires": "1h"}))
    assert not (await wait_for_alert(client, "of the mesh")).silenced
    assert await run_cli(f"alert unsilence {silence.id}") == 0
    assert await run_cli(f"alert resolve {foreign.id}") == 0


@pytest.mark.costly
async def test_a_renamed_column_raises_an_alert(node: RunningNode, client: AsyncClient, inbox: WebhookInbox) -> None:
    (node.root / "prices.csv").write_text("id,net price\n" + "1,2\n" * 30)
    source, sink = {"plugin": "csv", "path": "prices.csv"}, {"plugin": "jsonl", "path": "prices"}
    await wait_for_task(client, (await client.submit_task({"name": "prices", "source": source, "sink": sink})).id)
    (node.root / "prices.csv").write_text("id,cost\n" + "1,2\n" * 30)
    await client.control_task("prices", "run")
    await inbox.wait_for_message("prices: net price is gone, cost is new")


@pytest.mark.costly
@pytest.mark.usefixtures("client")
async def test_the_settings_of_the_guide_are_accepted() -> None:
    lines = re.findall(r"^collect (config set .*)", (ROOT / "docs" / "operate" / "alerts.md").read_text(), re.MULTILINE)
    assert {await run_cli(f"{line} --plan") for line in lines} == {0}


@pytest.mark.parametrize(
    ("key", "value", "error"),
    [
        ("receivers.x", {"url": "ftp://x"}, "must begin with http"),
        ("receivers.x", {"url": "http://me:sesame@x"}, "holds a password"),
        ("receivers.x", {"kind": "email", "url": "smtp://x"}, "needs addresses"),
        ("receivers.x", {"url": "http://x", "password": "sesame"}, "must be a secret"),
        ("rules.x", {"metric": "lag"}, "needs one bound"),
        ("rules.x", {"metric": "lag", "above": "soon"}, "is not a duration"),
    ],
)
async def test_a_wrong_setting_is_refused(client: AsyncClient, key: str, value: Any, error: str) -> None:
    with pytest.raises(ProblemError, match=error):
        await configure_alerts(client, {key: value})


async def test_the_alerts_of_a_plugin_are_grouped(client: AsyncClient, inbox: WebhookInbox) -> None:
    for days in (3, 4):
        submitted = await client.submit_task(
            make_task(f"key-{days}", 0, source={"plugin": "grumbler", "records": days})
        )
        assert (await wait_for_task(client, submitted.id)).state == "succeeded"
    alert = await wait_for_alert(client, "2 tasks: the key expires")
    assert (alert.rule, alert.severity, alert.examples[0].name) == ("plugin", "critical", "key-3")
    await inbox.wait_for_message("the key expires")


async def wait_for_plugin_alerts(client: AsyncClient, task: str, *texts: str) -> None:
    """Wait until the open alerts that plugins have raised about a task begin with these texts."""

    async def has_these_alerts() -> bool:
        alerts = await client.request("GET", "/v1/alerts", list[AlertStatus])
        raised = (alert for alert in alerts if (alert.rule, alert.state) == ("plugin", "firing"))
        open_texts = sorted(example.text for alert in raised for example in alert.examples if example.name == task)
        return len(open_texts) == len(texts) and all(map(str.startswith, open_texts, texts))

    await wait_until(has_these_alerts, f"the alerts {texts}", 120, 0.1)


@pytest.mark.costly
@pytest.mark.usefixtures("inbox")
async def test_the_alert_of_a_plugin_ends_with_its_cause(client: AsyncClient, tmp_path: Path) -> None:
    troubles = tmp_path / "troubles.json"
    troubles.write_text(json.dumps({"a lock": {}, "lost rows": {}, "open transactions": {"recurring": True}}))
    source = {"plugin": "troubled", "payload": str(troubles)}
    await wait_for_task(client, (await client.submit_task(make_task("woes", 0, source=source))).id)
    await wait_for_plugin_alerts(client, "woes", "a lock", "lost rows", "open transactions")
    troubles.write_text(json.dumps({"a lock": {"resolved": True}}))
    assert await run_cli("run woes --wait") == 0
    await wait_for_plugin_alerts(client, "woes", "lost rows")
    await client.delete_task("woes")
    await wait_for_plugin_alerts(client, "woes")


@pytest.mark.costly
@pytest.mark.usefixtures("inbox")
async def test_the_alert_about_a_new_column_ends_when_it_is_accepted(node: RunningNode, client: AsyncClient) -> None:
    (node.root / "people.csv").write_text("id,email\n1,a\n")
    source, sink = {"plugin": "csv", "path": "people.csv"}, {"plugin": "jsonl", "path": "people"}
    task = make_task("people", 0, source=source, sink=sink, transform=[{"plugin": "fields", "drop": ["email"]}])
    await wait_for_task(client, (await client.submit_task(task)).id)
    (node.root / "people.csv").write_text("id,email,phone\n1,a,b\n")
    for _ in range(2):
        await run_cli("run people --wait")
        await wait_for_plugin_alerts(client, "people", "new columns")
    assert await run_cli("run people --accept-new --wait") == 0
    await wait_for_plugin_alerts(client, "people")


@pytest.mark.slow
async def test_apprise_delivers_or_says_that_it_has_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.services.alerts.delivery.TIMEOUT", 120)
    now, courier = datetime.now(UTC), AlertSender(Secrets(None), NetworkRules())
    alert = Alert(id="a", tenant=None, rule="manual", cause="Größe", state="firing", since=now, updated_at=now)
    message = AlertMessage(alert, "phone", "mesh", "http://page")
    async with serve_inbox() as inbox:
        url = inbox.url.replace("http", "json")
        monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")
        denying = AlertSender(Secrets(None), NetworkRules(deny=["127.0.0.0/8"]))
        with pytest.raises(DeliveryError, match=r"127\.0\.0\.1 is denied"):
            await denying.deliver_message(Receiver(kind="apprise", url=url), message)
        await courier.deliver_message(Receiver(kind="apprise", url=url), message)
        with pytest.raises(DeliveryError, match="could not send it: `apprise -vv"):
            await courier.deliver_message(Receiver(kind="apprise", url=f"{url}/broken"), message)
    assert [(body["title"], body["type"]) for body in inbox.find_bodies()] == [("[firing] Größe", "failure")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("url", "refusal"),
    [
        ("workflows://127.0.0.1:9/flow/signature?template={file}", "files of the node"),
        ("syslog://", "host of the node"),
    ],
)
async def test_apprise_uses_nothing_of_the_host(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, url: str, refusal: str
) -> None:
    monkeypatch.setattr("node.services.alerts.delivery.TIMEOUT", 120)
    (file := tmp_path / "private.json").write_text('{"type": "message", "attachments": []}')
    now = datetime.now(UTC)
    alert = Alert(id="a", tenant=None, rule="manual", cause="c", state="firing", since=now, updated_at=now)
    receiver = Receiver(kind="apprise", url=url.format(file=file))
    with pytest.raises(DeliveryError, match=refusal):
        await AlertSender(Secrets(None), NetworkRules()).deliver_message(receiver, AlertMessage(alert, "r", "m", ""))


@pytest.mark.parametrize(("kind", "url"), [("apprise", "tgram://1:abc/2"), ("webhook", "https://x.org/?token=abc")])
def test_a_receiver_with_a_token_in_its_url_needs_a_secret(kind: Literal["apprise", "webhook"], url: str) -> None:
    with pytest.raises(ValueError, match="url must be a secret"):
        Receiver(kind=kind, url=url).check()
    Receiver(kind=kind, url={"secret": "URL"}).check()
