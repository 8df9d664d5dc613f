"""Requests the pages of one endpoint: builds each request, judges the answer and takes out the records."""

from collections.abc import Mapping
from typing import Any, cast

import msgspec
from yarl import URL

from collect_node.plugin import Permanent, Record, Rejected, Retryable
from collect_node.plugin.exact_json import to_text
from plugins.http.answer import judge
from plugins.http.client import Client
from plugins.http.fetch import Answer, Request, same_origin
from plugins.http.options import Endpoint, HttpOptions
from plugins.http.paging import Paging, State
from plugins.http.records import items_of, split
from plugins.http.selector import Selector
from plugins.http.sign_in import Grant
from plugins.http.template import Values, place, place_in_url
from plugins.option_decoding import MASK

NO_CONTENT = 204
"""The only successful status whose response may be empty."""

BEYOND = frozenset({400, 416, 422})
"""Some APIs return these statuses, or 404, past the last page."""

Pairs = list[tuple[str, str]]


class Page(msgspec.Struct):
    """The records of one page. `next`: the state of the next page; None: this was the last one."""

    records: list[Record] = []
    rejected: list[Rejected] = []
    next: State | None = None
    size: int = 0

    @property
    def items(self) -> list[Any]:
        """What a parent's page holds: records, or plain values such as ids."""
        return self.records or [item.raw for item in self.rejected]


class Pages:
    """Requests the pages of one endpoint of a task.

    `home`: the origin for which the task's credentials are meant. A URL from a response may lead to another origin.
    Such a request carries no credentials, parameters or body.
    """

    def __init__(self, endpoint: Endpoint, options: HttpOptions, client: Client, home: URL | None) -> None:
        self._endpoint, self._options, self._client, self._home = endpoint, options, client, home
        self._headers = {"Accept": "application/json, */*;q=0.5", **options.headers, **endpoint.headers}
        self._paging = Paging(endpoint)
        self._path = Selector(endpoint.records)
        self.places = endpoint.places
        self.repeatable = endpoint.method == "GET"

    async def read(self, state: State, values: Values) -> Page:
        """The page with this state. `values`: the values of all placeholders except the paging ones."""
        values = {**values, **self._paging.values(state)}
        answer = await self._client.ask(lambda grant: self._request(state, values, grant))
        if self._judge(answer, later=bool(state)) == "ignore":
            return Page(size=len(answer.body))
        self._check_readable(answer)
        items = items_of(answer, self._path, first=not state)
        items, following = self._paging.turn(state, answer, items)
        if following is not None and "url" in following:
            following["url"] = _without(following["url"], answer.request.url, self._endpoint.params)
        records, rejected = split(items, self._endpoint.columns, text=answer.format == "csv")
        await self._client.keep(answer)
        return Page(records, rejected, following, len(answer.body))

    def _judge(self, answer: Answer, *, later: bool) -> str:
        """`later`: this is not the first page."""
        try:
            return judge(answer, self._endpoint.response_actions, self._client.now())
        except Permanent as error:
            if answer.status != 404 and not (later and answer.status in BEYOND):
                raise
            rule = f'response_actions = [{{status = {answer.status}, action = "ignore"}}]'
            raise Permanent(f"{error}; if this means that there are no records, set {rule}", code=error.code) from None

    def _request(self, state: State, values: Values, grant: Grant | None) -> Request:
        endpoint, options = self._endpoint, self._options
        url = URL(place_in_url(endpoint.url, values))
        bare = Request(
            method=endpoint.method,
            url=url,
            headers={},
            timeout=options.timeout,
            max_bytes=options.max_bytes,
            format=endpoint.format,
            cache=endpoint.cache,
        )
        if "url" in state:
            url = url.join(URL(state["url"]))
        if self._home is not None and not same_origin(self._home, url):
            return msgspec.structs.replace(bare, url=url)
        values = {**values, "token": grant.token if grant else None}
        headers = {} if grant is None else dict(grant.headers)
        if "token" in self.places:
            headers.pop("Authorization", None)
        headers |= {name: to_text(text) for name, text in place(self._headers, values).items()}
        own = [pair for pair in self._params(values) if "url" not in state or pair[0] not in url.query]
        return msgspec.structs.replace(
            bare, url=url.update_query(own), headers=headers, body=place(endpoint.body, values)
        )

    def _params(self, values: Values) -> Pairs:
        placed = cast("dict[str, Any]", place(self._endpoint.params, values))
        return [
            (name, to_text(value))
            for name, many in placed.items()
            for value in (many if isinstance(many, list) else [many])
        ]

    @staticmethod
    def _check_readable(answer: Answer) -> None:
        """Gateways in trouble send empty bodies, web pages and JSON that is cut off. None of them is an empty page."""
        if not answer.body.strip():
            if answer.status != NO_CONTENT:
                raise Retryable(f"{answer.request}: {answer.status} with an empty body", code="empty-answer")
        elif answer.unreadable is not None:
            kind = answer.headers.get("Content-Type", "unknown")
            raise Retryable(
                f"{answer.request}: the response is {answer.unreadable}; content type {kind}: {answer.excerpt}",
                code="unreadable",
            )


def _without(following: str, asked: URL, own: Mapping[str, Any]) -> str:
    """The URL of the next page without the task's own parameters. They may be secret, so no position contains them."""
    url = URL(following)
    sent = {pair for pair in asked.query.items() if pair[0] in own}
    masked = {pair for pair in url.query.items() if pair[1] == MASK}
    return str(url.with_query([pair for pair in url.query.items() if pair not in sent | masked]))
