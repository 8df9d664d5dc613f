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
from typing import Annotated

import msgspec

from collect_node._data.exact_json import to_json
from collect_node._plugin.options import (
    AnySecret,
    InvalidOption,
    MaybeSecret,
    OptionProblem,
    PluginUsage,
    Secret,
    about,
    check_headers,
)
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
from plugins.http.answer import ResponseRule, classify_response, find_matching_rule
from plugins.http.client import HttpClient
from plugins.http.fetch import HttpResponse
from plugins.http.options import (
    check_url_template,
    find_ignored_delays,
    find_ignored_formats,
    report_ignored_placeholder,
)
from plugins.http.request import HttpRequest
from plugins.http.selector import Selector
from plugins.http.sign_in import Auth
from plugins.http.template import find_misspelling, find_placeholders, render_template
from plugins.http.urls import add_params, parse_url
from plugins.shared.network.refusals import is_refusal
from plugins.shared.options.decoding import SecretName

REJECTION_STATUSES = frozenset({400, 422})
"""Statuses that refuse a record. If a request has several records, the refused one is unknown."""


class WebhookOptions(PluginOptions, kw_only=True):
    url: Annotated[
        MaybeSecret,
        about("Where to post the rows. Use a secret if it contains a token.", "https://example.org/hooks/orders"),
    ]
    headers: Annotated[dict[str, MaybeSecret], about("Headers.", {"X-Team": "data"})] = {}
    params: Annotated[
        dict[str, MaybeSecret], about("Parameters to add to the query.", {"token": {"secret": "HOOK_TOKEN"}})
    ] = {}
    auth: Annotated[Auth | None, about("How to sign in.")] = None
    batch_size: Annotated[int, about("The most rows in one request.", 1)] = 500
    body: Annotated[
        AnySecret,
        about(
            "The body, sent as JSON: the list `{records}`, or a form of your own. With `batch_size = 1` it may "
            "also have `{record.name}`.",
            {"text": "New order: {record.id}"},
        ),
    ] = "{records}"
    secret: Annotated[Secret | None, about("Signs each request, so that the receiver knows the sender.")] = None
    response_actions: Annotated[
        list[ResponseRule],
        about(
            "Rules for responses that the defaults would misread. `accept` and `ignore` mean delivered.",
            [{"when": "code != `0`", "action": "fail"}],
        ),
    ] = []
    timeout: Annotated[float, about("Seconds for one request.", 60)] = 30.0

    def __post_init__(self) -> None:
        if not isinstance(self.url, SecretName):
            check_url_template(self.url, is_sink=True)
        check_headers(self.headers)
        if self.batch_size < 1:
            raise InvalidOption("batch_size", "is not positive", allowed="1 or more")
        if (fault := find_misspelling(self.body)) is not None:
            raise InvalidOption("body", fault, remedy="use {records}, or {record.name} with batch_size = 1")
        if self.batch_size > 1 and any(name.partition(".")[0] == "record" for name in find_placeholders(self.body)):
            raise InvalidOption("batch_size", "is above 1, so there is no single {record}", remedy="batch_size = 1")

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        if self.auth is not None:
            yield from self.auth.find_ignored(usage)
        yield from find_ignored_delays(self.response_actions)
        for field in ("url", "headers", "body"):
            for name in find_placeholders(getattr(self, field)):
                if field != "body" or not name.startswith("record"):
                    yield report_ignored_placeholder(
                        field, name, "a webhook fills in only {records} and {record.name} in body"
                    )
        yield from find_ignored_formats("body", self.body)


class WebhookSink(AppendSink[WebhookOptions]):
    """Posts the rows to a URL, signed and in batches. The receiver may get some of them again after a failure."""

    operational_options = frozenset({"headers", "auth", "batch_size", "secret", "response_actions", "timeout"})
    defining_options = frozenset({"url", "params", "body"})
    modes = frozenset({"append", "upsert"})
    template_options = frozenset({"url"})
    needs_commit = True
    """Asks for a commit after each batch."""

    @classmethod
    def list_hosts(cls, options: WebhookOptions) -> list[str]:
        """Leave out a URL of which only the name of its secret is known."""
        return [address for address in super().list_hosts(options) if not isinstance(address, SecretName)]

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._client = HttpClient(context, self.options.auth)
        self._placeholders = [name for name in find_placeholders(self.options.body) if name.startswith("record.")]

    async def open(self, context: SinkContext) -> Checkpoint:
        self._start: Position = None
        self._sent: set[int] = set()
        """The ids of delivered records in the batch at `_start`. After a refusal the batch is written again."""
        return await super().open(context)

    async def write(self, batch: Batch) -> None:
        if batch.start != self._start:
            self._start = batch.start
            self._sent = set()
        unsent = [record for record in batch.records if id(record) not in self._sent]
        for first in range(0, len(unsent), self.options.batch_size):
            await self._post_records(unsent[first : first + self.options.batch_size])

    async def _post_records(self, records: list[Record]) -> None:
        options = self.options
        values = {
            name: Selector(name.removeprefix("record.")).search_document(records[0]) for name in self._placeholders
        }
        body = to_json(render_template(options.body, {"records": records, "record": records[0], **values})).decode()
        response = await self._client.send_request(
            lambda credentials: HttpRequest(
                method="POST",
                url=add_params(parse_url(options.url), options.params.items()),
                headers={"Content-Type": "application/json", **options.headers, **self._sign_request(body)}
                | ({} if credentials is None else dict(credentials.headers)),
                body=body,
                timeout=options.timeout,
                hides_path=True,
            ),
            self._check_response,
        )

        has_rule = find_matching_rule(response, options.response_actions) is not None
        if response.status in REJECTION_STATUSES and len(records) == 1 and not has_rule:
            reason = response.summary.removeprefix(f"{response.request}: ") if self.context.scope else response.summary
            raise RecordError(records[0], reason, code=f"http-{response.status}")
        self._check_response(response)
        self._sent |= set(map(id, records))

    def _check_response(self, response: HttpResponse) -> None:
        """Raise the error that a response means, unless the receiver has accepted the rows."""
        rules = self.options.response_actions
        classify_response(response, rules, self.context.clock())

        # The error is permanent, because the receiver may have taken some of the rows, and a retry would repeat them.
        if find_matching_rule(response, rules) is None and is_refusal(response.document):
            raise Permanent(
                f"the receiver has refused the rows: {response.summary}",
                code="refused",
                remedy="correct the cause and run the task again, or add a rule to response_actions of the sink with "
                'the action "retry" or "accept"',
            )

    def _sign_request(self, body: str) -> dict[str, str]:
        """Return the headers with the idempotency key and the signature of a request."""
        id_parts = [self.shard.task, self.shard.run, self.shard.shard, self._start, body]
        message_id = hashlib.blake2b(msgspec.json.encode(id_parts), digest_size=16).hexdigest()
        now = str(int(self.context.clock()))
        headers = {"Idempotency-Key": message_id, "webhook-id": message_id, "webhook-timestamp": now}
        if self.options.secret is not None:
            digest = hmac.digest(
                _decode_signing_key(self.options.secret), f"{message_id}.{now}.{body}".encode(), "sha256"
            )
            headers["webhook-signature"] = "v1," + base64.b64encode(digest).decode()
        return headers


def _decode_signing_key(secret: str) -> bytes:
    """Return the key in a secret. Standard Webhooks writes it in Base64, after `whsec_`."""
    if not secret.startswith("whsec_"):
        return secret.encode()
    try:
        return base64.b64decode(secret[6:], validate=True)
    except ValueError:
        raise Permanent(
            "the secret of the webhook begins with whsec_, but the rest is not Base64", code="secret"
        ) from None
