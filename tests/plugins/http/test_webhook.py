"""The webhook sink and a receiver: what arrives, signed how, and what happens when it is refused."""

import base64
import contextlib
import hmac
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web

from collect_node.plugin import Batch, Permanent, PluginContext, RecordError, Retryable, SinkContext
from collect_node.plugin.testing import SinkTarget, check_sink, make_context
from plugins.http.session import SessionPool
from plugins.http.sink import WebhookOptions, WebhookSink
from plugins.shared.network.net import NetworkRules
from plugins.shared.options.decoding import OptionErrors, resolve_options
from tests.plugins.http_server import FakeApi, serve_api

ROWS = [{"id": n, "name": f"n{n}"} for n in range(5)]


class Receiver:
    """Keeps the bodies that it accepts, one for each key."""

    def __init__(self, api: FakeApi) -> None:
        self.api = api
        self.bodies: dict[str, Any] = {}
        self.requests: list[tuple[web.Request, str]] = []
        self.status: Any = lambda _body: 200
        api.handler = self.handle_request

    async def handle_request(self, request: web.Request) -> web.Response:
        text = await request.text()
        self.requests.append((request, text))
        if (status := self.status(json.loads(text))) < 300:
            self.bodies[request.headers["Idempotency-Key"]] = json.loads(text)
        return web.Response(status=status, text="said the receiver")

    async def open_sink(self, *, resume: Any = None, **options: Any) -> WebhookSink:
        resolved = resolve_options(
            WebhookOptions, {"url": self.api.build_url(), **options}, {"S": "whsec_Y2FuYXJ5"}.get
        )
        sink = WebhookSink()
        await sink.initialize(make_context(resolved, http=self.api.pool.get_session))
        assert (await sink.open(SinkContext(task="t", run="r", shard="0", resume=resume))).position == resume
        return sink


@pytest.fixture
async def receiver() -> AsyncIterator[Receiver]:
    async with serve_api() as api:
        yield Receiver(api)


@pytest.mark.parametrize("mode", sorted(WebhookSink.modes))
async def test_the_webhook_sink_meets_the_contract(receiver: Receiver, mode: str) -> None:
    """Records arrive at least once, whatever crashes."""

    class Connected(WebhookSink):
        async def initialize(self, context: PluginContext) -> None:
            context = make_context(context.options, http=pool.get_session)
            await super().initialize(context)

    pool = SessionPool(NetworkRules(allow=["127.0.0.1/32"]))

    def target(name: str) -> SinkTarget:
        receiver.bodies.clear()
        return SinkTarget(
            options=WebhookOptions(url=receiver.api.build_url(f"/{name}"), batch_size=4),
            stored=lambda: [record for body in receiver.bodies.values() for record in body],
            mode=mode,
        )

    await check_sink(Connected, target)
    await pool.close()


async def test_batches_are_signed_and_keep_their_key(receiver: Receiver) -> None:
    sink = await receiver.open_sink(batch_size=3, secret={"secret": "S"}, headers={"X-Team": "data"})
    batch = Batch("", ROWS, None, 5)
    await sink.write(batch)
    assert list(receiver.bodies.values()) == [ROWS[:3], ROWS[3:]]
    (first, body), _ = receiver.requests
    signed = f"{first.headers['webhook-id']}.{first.headers['webhook-timestamp']}.{body}".encode()
    expected = base64.b64encode(hmac.digest(b"canary", signed, "sha256")).decode()
    assert (first.headers["webhook-signature"], first.headers["X-Team"]) == (f"v1,{expected}", "data")
    again = await receiver.open_sink(batch_size=3)
    await again.write(batch)
    assert (len(receiver.bodies), len(receiver.requests)) == (2, 4)
    await again.write(Batch("", ROWS, 5, 10))
    assert len(receiver.bodies) == 4


async def test_the_body_may_be_a_template(receiver: Receiver) -> None:
    sink = await receiver.open_sink(batch_size=1, body={"text": "New: {record.name}", "order": "{record}"})
    await sink.write(Batch("", ROWS[:2], None, 2))
    assert list(receiver.bodies.values()) == [{"text": f"New: n{n}", "order": ROWS[n]} for n in range(2)]


async def test_a_refused_record_is_set_aside_and_the_others_are_sent_once(receiver: Receiver) -> None:
    receiver.status = lambda body: 422 if body[0]["id"] == 2 else 200
    sink = await receiver.open_sink(batch_size=1)
    with pytest.raises(RecordError, match=r"422 .*said the receiver") as caught:
        await sink.write(Batch("", ROWS, None, 5))
    assert caught.value.record == ROWS[2]
    await sink.write(Batch("", [row for row in ROWS if row["id"] != 2], None, 5))
    assert [json.loads(text)[0]["id"] for _, text in receiver.requests] == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(("status", "kind"), [(503, Retryable), (429, Retryable), (422, Permanent), (404, Permanent)])
async def test_other_refusals_end_the_attempt(receiver: Receiver, status: int, kind: type[Exception]) -> None:
    receiver.status = lambda _body: status
    with pytest.raises(kind, match="said the receiver"):
        await (await receiver.open_sink()).write(Batch("", ROWS, None, 5))


async def test_a_shard_continues_where_it_has_reported(receiver: Receiver) -> None:
    await receiver.open_sink(resume={"page": 4})


@pytest.mark.parametrize(
    ("options", "pointer"),
    [
        ({"url": "x"}, "/url"),
        ({"batch_size": 0}, "/batch_size"),
        ({"body": "{recrods}"}, "/body"),
        ({"body": "{record.id}"}, "/batch_size"),
    ],
)
def test_options_are_checked_with_a_pointer(options: dict[str, Any], pointer: str) -> None:
    with pytest.raises(OptionErrors) as caught:
        resolve_options(WebhookOptions, {"url": "http://x/", **options}, lambda _name: None)
    assert [problem.pointer for problem in caught.value.problems] == [pointer]


@pytest.mark.parametrize(
    ("answer", "rule", "error"),
    [
        ({"errcode": 45009}, None, Permanent),
        ({"errcode": "40001"}, None, Permanent),
        ({"success": False}, None, Permanent),
        ({"ok": "false"}, None, Permanent),
        ({"ok": True, "error": {"text": "满"}}, None, Permanent),
        ({"errcode": 0, "error": None, "success": None}, None, None),
        ({"errcode": "200", "error": ""}, None, None),
        ({"code": 1, "error": []}, None, None),
        ({"code": 19021, "msg": "sign match fail", "data": {}}, None, Permanent),
        ({"code": "-1", "message": "not accepted", "request_id": "a"}, None, Permanent),
        ({"code": 0, "msg": "success", "data": {}}, None, None),
        ({"code": 202, "msg": "later"}, None, None),
        ({"code": 48213}, None, None),
        ({"code": 48213, "message": "Order created"}, None, None),
        ({"code": 48213, "message": "thanks", "data": {"id": 5}}, None, None),
        ([{"ok": False}], None, None),
        ({"error": "a field of the row"}, {"status": 200, "action": "accept"}, None),
        ({"code": 1}, {"when": "code != `0`", "action": "fail"}, Permanent),
        ({"errcode": 45009}, {"when": "errcode == `45009`", "action": "retry"}, Retryable),
    ],
)
@pytest.mark.parametrize("content_type", ["application/json", "text/plain", "text/html"])
async def test_the_body_of_a_success_can_refuse_the_rows(
    receiver: Receiver, answer: Any, rule: Any, error: type[Exception] | None, content_type: str
) -> None:
    async def respond(_: web.Request) -> web.Response:
        return web.Response(text=json.dumps(answer), content_type=content_type)

    receiver.api.handler = respond
    sink = await receiver.open_sink(response_actions=[rule] if rule else [])
    with pytest.raises(error) if error else contextlib.nullcontext():
        await sink.write(Batch("", ROWS, None, 5))
