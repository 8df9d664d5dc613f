"""Webhooks: posts the records to a URL.

A request holds up to `batch_size` records. It has a key that stays the same when the request is repeated, so that the
receiver can ignore duplicates. With a `secret` requests are signed as Standard Webhooks (standardwebhooks.com).

A webhook cannot store positions, so the shard continues from its last reported position. Each batch is committed at
once; after a crash or a failure only the last ones are sent again.
"""

import base64
import hashlib
import hmac
from collections.abc import Iterator
from typing import Annotated, Any

import msgspec
from yarl import URL

from collect_node.plugin import (
    AppendSink,
    Batch,
    Checkpoint,
    Permanent,
    PluginContext,
    PluginOptions,
    Position,
    Record,
    RecordError,
    SinkContext,
)
from collect_node.plugin.exact_json import to_json
from collect_node.plugin.options import (
    AnySecret,
    InvalidOption,
    MaybeSecret,
    OptionProblem,
    PluginUsage,
    Secret,
    about,
    check_headers,
    formerly,
)
from plugins.http.answer import judge
from plugins.http.client import Client
from plugins.http.fetch import Request
from plugins.http.options import check_url, find_ignored_formats, report_placeholder
from plugins.http.selector import Selector
from plugins.http.sign_in import Auth
from plugins.http.template import misspelt, place, places

INVALID = frozenset({400, 422})
"""Statuses that refuse a record. If a request has several records, the refused one is unknown."""


class WebhookOptions(PluginOptions, kw_only=True):
    url: Annotated[str, about("Where to post the records.", "https://example.org/hooks/orders")]
    headers: Annotated[dict[str, MaybeSecret], about("Headers.", {"X-Team": "data"})] = {}
    auth: Annotated[Auth | None, about("How to sign in.")] = None
    batch_size: Annotated[int, about("The most records in one request.", 1), formerly("batch")] = 500
    body: Annotated[
        AnySecret,
        about(
            "The body, sent as JSON: the list `{records}`, or a form of your own. With `batch_size = 1` it may "
            "also have `{record.name}`.",
            {"text": "New order: {record.id}"},
        ),
    ] = "{records}"
    secret: Annotated[Secret | None, about("Signs each request, so that the receiver knows the sender.")] = None
    timeout: Annotated[float, about("Seconds for one request.", 60)] = 30.0

    def __post_init__(self) -> None:
        check_url(self.url)
        check_headers(self.headers)
        if self.batch_size < 1:
            raise InvalidOption("batch_size", "is not positive", allowed="1 or more")
        if (fault := misspelt(self.body)) is not None:
            raise InvalidOption("body", fault, remedy="use {records}, or {record.name} with batch_size = 1")
        if self.batch_size > 1 and any(name.partition(".")[0] == "record" for name in places(self.body)):
            raise InvalidOption("batch_size", "is above 1, so there is no single {record}", remedy="batch_size = 1")

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        if self.auth is not None:
            yield from self.auth.find_ignored(usage)
        for field in ("url", "headers", "body"):
            for name in places(getattr(self, field)):
                if field != "body" or not name.startswith("record"):
                    yield report_placeholder(field, name, "a webhook fills in only {records} and {record.name} in body")
        yield from find_ignored_formats("body", self.body)


class WebhookSink(AppendSink[WebhookOptions]):
    """Posts the records to a URL, signed and in batches. The receiver may get some of them again after a failure."""

    modes = frozenset({"append", "upsert"})
    needs_commit = True
    """Asks for a commit after each batch."""

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._client = Client(context, self.options.auth)
        self._places = [name for name in places(self.options.body) if name.startswith("record.")]

    async def open(self, context: SinkContext) -> Checkpoint:
        self._start: Position = None
        self._sent: set[int] = set()
        """The ids of delivered records in the batch at `_start`. After a refusal the batch is written again."""
        return await super().open(context)

    async def write(self, batch: Batch) -> None:
        if batch.start != self._start:
            self._start, self._sent = batch.start, set()
        left = [record for record in batch.records if id(record) not in self._sent]
        for first in range(0, len(left), self.options.batch_size):
            await self._post(left[first : first + self.options.batch_size])

    async def _post(self, records: list[Record]) -> None:
        options = self.options
        body = to_json(place(options.body, self._values(records))).decode()
        answer = await self._client.ask(
            lambda grant: Request(
                method="POST",
                url=URL(options.url),
                headers={"Content-Type": "application/json", **options.headers, **self._signed(body)}
                | ({} if grant is None else dict(grant.headers)),
                body=body,
                timeout=options.timeout,
            )
        )
        if answer.status in INVALID and len(records) == 1:
            raise RecordError(records[0], answer.words, code=f"http-{answer.status}")
        judge(answer, (), self._client.now())
        self._sent |= set(map(id, records))

    def _values(self, records: list[Record]) -> dict[str, Any]:
        single = {name: Selector(name[7:]).search(records[0]) for name in self._places}
        return {"records": records, "record": records[0], **single}

    def _signed(self, body: str) -> dict[str, str]:
        """The key of the request, and its signature."""
        name = hashlib.blake2b(
            msgspec.json.encode([self.shard.task, self.shard.run, self.shard.shard, self._start, body]),
            digest_size=16,
        ).hexdigest()
        now = str(int(self.context.clock()))
        headers = {"Idempotency-Key": name, "webhook-id": name, "webhook-timestamp": now}
        if self.options.secret is not None:
            digest = hmac.digest(_key(self.options.secret), f"{name}.{now}.{body}".encode(), "sha256")
            headers["webhook-signature"] = "v1," + base64.b64encode(digest).decode()
        return headers


def _key(secret: str) -> bytes:
    """The key in a secret. Standard Webhooks writes it in Base64, after `whsec_`."""
    if not secret.startswith("whsec_"):
        return secret.encode()
    try:
        return base64.b64decode(secret[6:], validate=True)
    except ValueError:
        raise Permanent(
            "the secret of the webhook begins with whsec_, but the rest is not Base64", code="secret"
        ) from None
