"""Requests the pages of one endpoint: builds each request, classifies the response and extracts the records."""

import asyncio
import functools
import re
from collections.abc import Awaitable, Collection
from http import HTTPStatus
from typing import Any
from urllib.parse import parse_qsl

import msgspec
from cachetools import FIFOCache
from yarl import URL

from collect_node._data.exact_json import to_text
from collect_node._plugin.duplicate_keys import DUPLICATE_KEY
from collect_node._plugin.notices import NoticeText
from collect_node._plugin.outcomes import MISSING_PAGES
from collect_node.plugin import Permanent, Record, Rejected, Retryable
from plugins.http.answer import (
    MAX_WAIT_IN_JOB,
    RATE_LIMIT_PATTERN,
    classify_response,
    find_matching_rule,
    refuse_error_message,
)
from plugins.http.body import USE_CRAWL, WEB_PAGE
from plugins.http.cached import store_response
from plugins.http.choices import Choices, add_options
from plugins.http.client import HttpClient
from plugins.http.conventions import Convention, asks_for_count, asks_for_one_page
from plugins.http.empty_pages import EmptyPages
from plugins.http.envelope import Envelope
from plugins.http.fetch import HttpResponse
from plugins.http.graphql import find_graphql_errors
from plugins.http.lists import choose_records
from plugins.http.options import Endpoint, HttpOptions
from plugins.http.page_status import UsualStatus
from plugins.http.page_tasks import trim_to_page_end
from plugins.http.paging import PageState, Paginator
from plugins.http.plans import EndpointPlan
from plugins.http.probing import MAX_FINDINGS, Finding, Sample
from plugins.http.records import PageContent, extract_content, may_be_error, reject_plain_value, split_items
from plugins.http.request import HttpRequest, describe_url
from plugins.http.row_counts import count_missing_rows
from plugins.http.selector import Selector
from plugins.http.sign_in import Credentials
from plugins.http.template import PAGING_PLACEHOLDERS, TemplateValues, render_params, render_template, render_url
from plugins.http.urls import is_same_origin, parse_url, remove_params, resolve_link, set_params
from plugins.shared.options.decoding import MASK
from plugins.shared.text.report import EncodingReport

PAST_END_STATUSES = frozenset({400, 416, 422})
"""Some APIs return these statuses, or 404, past the last page."""
MISSING_PAGE_STATUSES = frozenset({404, 416})
"""These statuses say that a page does not exist. Other errors may also be about a link or cursor that is not valid."""
USUAL_COUNTERS = frozenset({"page", "page[number]", "offset", "page[offset]", "skip", "$skip"})
MAX_CAUSE_LENGTH = 300
"""The characters of a refusal that a doubt quotes, so that its reason still fits."""
_WHOLE_DOCUMENT = Selector("@")
_COUNTER = re.compile(r"\{(page|offset)(:\d+)?\}")


class ApiPage(msgspec.Struct):
    """One page of an API.

    Attributes:
        next: The state of the next page; None if this was the last one.
        next_response: The next page, if the search for the paging has requested it. A token may be valid only once.
        total, cutoff, missing: As in `Advance`. Whoever uses the page must report its `cutoff`.
        is_nested: Whether the total counts a list that holds the records, and not the records themselves.
        is_numbered: Whether it was requested by a number or an offset, so that a change of the list moves its rows.
        can_reread: Whether its request only reads.
        may_be_cut: Whether it is the only page for `{since}`, and its size may be a limit of the API.
        fills_limit: Whether it is the only page, and has just the rows that a parameter such as `limit` asks for.

    """

    records: list[Record] = []
    rejected: list[Rejected] = []
    next: PageState | None = None
    size: int = 0
    not_finite: int = 0
    next_response: HttpResponse | None = None
    total: int | None = None
    cutoff: NoticeText | None = None
    missing: int = 0
    is_nested: bool = False
    is_numbered: bool = False
    can_reread: bool = False
    may_be_cut: bool = False
    fills_limit: bool = False

    @property
    def items(self) -> list[Any]:
        """What the page holds: records, or for a parent also plain values such as ids."""
        return self.records or [item.raw for item in self.rejected]

    def replace_items(self, items: list[Any]) -> None:
        others = self.rejected if self.records else []
        self.records = [item for item in items if isinstance(item, dict)]
        reasons = {id(item.raw): item for item in self.rejected}
        plain = (item for item in items if not isinstance(item, dict))
        self.rejected = others + [reasons.get(id(item)) or reject_plain_value(item) for item in plain]


class EndpointReader:
    """Requests the pages of one endpoint of a task."""

    def __init__(self, endpoint: Endpoint, plan: EndpointPlan, options: HttpOptions, client: HttpClient) -> None:
        context = client.context
        self.plan = plan
        self._endpoint = endpoint
        self._options = options
        self._client = client
        shared = {} if context.shared is None else context.shared
        if Finding not in shared:
            shared[Finding] = FIFOCache(MAX_FINDINGS)
        self.choices = Choices(endpoint, plan, context.report, shared[Finding])
        self._written_links: dict[str, str] = {}
        """The links to the next pages as the server wrote them, by their form in a position."""
        self._has_repeated_probe = False
        self.encodings = EncodingReport(context)

        has_parent = options.parent and endpoint is not options.endpoints[0]
        usual = UsualStatus(
            context, endpoint, plan.origin, has_siblings=bool(context.internal.sibling_group or has_parent)
        )
        self._page_end = context.internal.page_end if plan.yields_rows else ""
        self._empty_pages = EmptyPages(context, endpoint.response_actions, usual)

    async def read_page(
        self, state: PageState, values: TemplateValues, response: HttpResponse | None = None
    ) -> ApiPage:
        """Read the page with this state, from `response` if it has been requested already.

        `values`: the values of all placeholders except the paging ones.
        """
        choices = self.choices
        if response is None:
            response = await self._request_page(choices.endpoint, choices.paging, state, values)
        self._written_links.pop(state.get("url", ""), None)
        if end := self._find_early_end(response, state):
            return end

        if self.plan.is_callback:
            return ApiPage([{"status": response.status}], size=len(response.body))

        self._check_readable(response)
        is_row = False
        if isinstance(response.document, dict):  # it may be a message, an envelope or one row
            self._refuse_expired_login(response)
            if not state and (choices.has_no_rows(response) or self._is_row_without_fields(response)):
                await self._empty_pages.check_first_page(response)
                return ApiPage(size=len(response.body))
            is_row = choices.accept_keyed_row(response, self.plan.key)
        if not state and not is_row:
            choices.choose_rows(response)
        self._refuse_error_message(response)
        content = self._extract_content(response, first=not state, is_row=is_row)
        if choices.options:
            choices.check_page(response, content)
        content = await self._empty_pages.check_page(
            response, content, is_first=not state, expects_list=self._expects_list(values)
        )

        if state or self._page_end or not choices.paging.is_unstated:
            page = self._build_page(state, values, response, content)
        else:
            page = await self._build_first_page(values, response, content)
        text = response.text
        if (text.guess or text.replaced) and not response.has_undecodable_lines:
            self.encodings.add_text(text, describe_url(response.request.url))
        if response.request.cache is not None:
            await store_response(self._client.context, response)
        return page

    async def _build_first_page(self, values: TemplateValues, response: HttpResponse, content: PageContent) -> ApiPage:
        """Choose how to continue a first page of a task that does not say so, and build that page."""
        choices = self.choices
        envelope = Envelope(response, content)
        may_probe = self.plan.is_read_only and self._is_at_home(response.request.url)
        probe = functools.partial(self._probe, values) if may_probe else None
        second = await choices.choose_paging(response, content, envelope, probe)
        fills_limit = choices.has_filled_limit and asks_for_count(response, content.count)
        may_be_cut = values.get("since") is not None and choices.drop_caveat()  # the next run asks for the rest

        page = self._build_page({}, values, response, content, envelope if choices.paging.is_unstated else None)
        page.may_be_cut = may_be_cut
        page.fills_limit = fills_limit
        page.next_response = second
        return page

    def _is_row_without_fields(self, response: HttpResponse) -> bool:
        """Check for the answer `{}`, which would become a row of NULL, unless the task asks for a row or fills it."""
        is_wanted = self._options.add_fields or self._client.context.internal.expects_one_record
        return self.plan.yields_rows and not (response.document or self._endpoint.records or is_wanted)

    def _refuse_expired_login(self, response: HttpResponse) -> None:
        """An object to which the option `records` leads is data, whatever its code is."""
        is_stated_record = self._endpoint.records not in ("", "@") and self.choices.path.extract_value(response)
        if not is_stated_record:
            self._empty_pages.refuse_expired_login(response)

    def _expects_list(self, values: TemplateValues) -> bool:
        """Check whether the task pages or asks for a span of time, so that a lone message cannot be its data."""
        asks_for_span = values.get("since") is not None or values.get("until") is not None
        return self.choices.paging.kind in PAGING_PLACEHOLDERS or (self.plan.yields_rows and asks_for_span)

    def _is_accepted(self, response: HttpResponse) -> bool:
        """Check whether a rule of the task has decided that this response has records."""
        rules = self._endpoint.response_actions
        return bool(rules) and find_matching_rule(response, rules) is not None

    def _build_page(
        self,
        state: PageState,
        values: TemplateValues,
        response: HttpResponse,
        content: PageContent,
        envelope: Envelope | None = None,
    ) -> ApiPage:
        choices = self.choices
        advance = choices.paging.advance_page(
            state, response, content, envelope, advice=choices.advice, is_accepted=self._is_accepted(response)
        )
        if self._page_end:
            advance = trim_to_page_end(advance, state, response, self._page_end)
        for notice in advance.notices:
            self._client.context.report(notice)

        if advance.following is not None:
            self._remove_own_params(advance.following, response.request, values)
        if count := response.duplicate_keys:
            self._client.context.count_changed_values("any field", DUPLICATE_KEY, count)
        page = self._describe_response(response, state, advance.cutoff)
        page.records, page.rejected = self._split_items(response, content.header + advance.taken)
        page.next = advance.following
        page.total = advance.total
        page.missing = advance.missing
        page.not_finite = response.not_finite
        page.is_nested = content.is_nested and len(content.items) != len(content.entries)
        return page

    def _describe_response(self, response: HttpResponse, state: PageState, cutoff: NoticeText | None) -> ApiPage:
        """Return a page without rows. A first page is not known to be numbered, because no page comes before it."""
        is_numbered = bool(state) and (self.choices.paging.kind in ("page", "offset") or asks_for_one_page(response))
        return ApiPage(
            size=len(response.body), cutoff=cutoff, is_numbered=is_numbered, can_reread=self.plan.is_read_only
        )

    def _split_items(self, response: HttpResponse, items: list[Any]) -> tuple[list[Record], list[Rejected]]:
        return split_items(items, self.choices.endpoint.columns, text=response.format == "csv")

    async def reread_page(self, address: PageState, values: TemplateValues) -> ApiPage:
        """Request a page again, past the cache. Only its rows and its total are filled in."""
        choices = self.choices
        endpoint = add_options(choices.endpoint, {"cache": None} if choices.endpoint.cache is not None else {})
        response = await self._request_page(endpoint, choices.paging, address, values, has_worked=True)
        is_gone = bool(address) and response.status in MISSING_PAGE_STATUSES | PAST_END_STATUSES  # a shorter list
        if is_gone or classify_response(response, endpoint.response_actions, self._client.context.clock()) == "ignore":
            return ApiPage()

        self._check_readable(response)
        content = self._extract_content(response, first=False)
        content = await self._empty_pages.check_page(response, content, is_first=True, expects_list=True)
        records, rejected = self._split_items(response, content.header + content.items)
        return ApiPage(records, rejected, total=choices.paging.read_total(response, content))

    async def check_first_request(self, values: TemplateValues) -> None:
        """Request the first page, and raise unless the API answers with a document."""
        if self.plan.is_callback:  # the run would send it a second time
            return
        response = await self._request_page(self.choices.endpoint, self.choices.paging, {}, values, has_worked=True)
        if self._find_early_end(response, {}) is None:
            self._check_readable(response)
            self._refuse_expired_login(response)

    def _request_page(
        self,
        endpoint: Endpoint,
        paging: Paginator,
        state: PageState,
        values: TemplateValues,
        *,
        has_worked: bool = False,
    ) -> Awaitable[HttpResponse]:
        """Send the request for a page. `has_worked`: its URL is known to be good, as that of any later page is."""
        values = {**values, **paging.build_placeholder_values(state)}
        return self._client.send_request(
            functools.partial(self._build_request, endpoint, state, values),
            functools.partial(self._check_rate_limit, first=not state),
            find_refusal=functools.partial(self._empty_pages.find_login_refusal, usual=state.get("status")),
            has_worked=has_worked or bool(state),
        )

    def _check_rate_limit(self, response: HttpResponse, *, first: bool) -> None:
        """Raise RateLimited if reading this page will. See `ResponseCheck`."""
        rules = self._endpoint.response_actions
        if classify_response(response, rules, self._client.context.clock()) == "ignore" or self.plan.is_callback:
            return

        # Some APIs report a limit with status 200, in place of the records. Other pages need not be extracted twice.
        names_limit = may_be_error(response.document) and RATE_LIMIT_PATTERN.search(response.unmasked_start)
        if names_limit or find_graphql_errors(response):
            path = Selector(self.choices.endpoint.records or choose_records(response).get("records", ""))
            extract_content(response, path, [], first=first, accepted=self._is_accepted(response))
            self._refuse_error_message(response)

    def _refuse_error_message(self, response: HttpResponse) -> None:
        """Raise the error in a document that would become one row. An entry of a list, as in a log, is always data."""
        is_one_row = isinstance(response.document, dict) and self.choices.path.path in ("", "@")
        if not self.plan.yields_rows or not is_one_row or find_graphql_errors(response):
            return
        # The sink's key proves nothing here. An error may have an `id` or a `code` too, and would overwrite that row.
        if not (self._is_accepted(response) or self._client.context.internal.expects_one_record):
            refuse_error_message(response)

    def _extract_content(self, response: HttpResponse, *, first: bool, is_row: bool = False) -> PageContent:
        columns = self.choices.endpoint.columns
        path = _WHOLE_DOCUMENT if is_row else self.choices.path
        return extract_content(response, path, columns, first=first, accepted=self._is_accepted(response))

    async def _probe(self, values: TemplateValues, convention: Convention, state: PageState) -> Sample | None:
        """Request a page in a way that the server may not know. Returns None if it refuses."""
        endpoint = add_options(self._endpoint, convention.options)
        waited = 0.0
        while True:
            try:
                response = await self._request_page(endpoint, Paginator(endpoint), state, values)
                if response.status == HTTPStatus.INTERNAL_SERVER_ERROR and not self._has_repeated_probe:
                    self._has_repeated_probe = True  # a transient error must not pass for an unknown parameter
                    continue
                return self._read_sample(response)
            except Retryable as error:
                # A retry of the shard would begin the search again, and under a tight rate limit never finish it.
                delay = max(error.after or 0, 1)
                waited += delay
                if error.give_up_after is None or waited > MAX_WAIT_IN_JOB:
                    raise
            await asyncio.sleep(delay)

    def _read_sample(self, response: HttpResponse) -> Sample | None:
        if response.status == HTTPStatus.INTERNAL_SERVER_ERROR:  # some servers answer an unknown parameter so
            return None
        try:
            if classify_response(response, self._endpoint.response_actions, self._client.context.clock()) == "ignore":
                return None
            return None if response.parse_error else Sample(response, self._extract_content(response, first=False))
        except Permanent:
            return None

    def _is_at_home(self, url: URL) -> bool:
        return self.plan.home is None or is_same_origin(self.plan.home, url)

    def _find_early_end(self, response: HttpResponse, state: PageState) -> ApiPage | None:
        """Return the last page, which has no rows, if the status of a response ends the pages. Raises its error."""
        try:
            if classify_response(response, self._endpoint.response_actions, self._client.context.clock()) == "accept":
                return None
            cause = f"{response.request}: the pages ended at an ignored status {response.status}"
        except Permanent as error:
            may_be_past_end = bool(state) and response.status in PAST_END_STATUSES
            if response.status != 404 and not may_be_past_end:
                raise
            if self.choices.paging.is_past_end(state, refused=response.status not in MISSING_PAGE_STATUSES):
                return self._describe_response(response, state, None)
            if not self._explain_expected_page(response, state):
                if self._client.context.internal.has_changed:  # with the rule, an outage would delete rows for good
                    raise
                rule = f'response_actions = [{{status = {response.status}, action = "ignore"}}]'
                raise Permanent(
                    f"{error}; if this means that there are no rows, set {rule}", code=error.code, fault=error.fault
                ) from None
            cause = response.summary

        page = self._describe_response(response, state, None)
        if expected := self._explain_expected_page(response, state):
            reason, remedy = expected
            page.cutoff = MISSING_PAGES.attach(f"{cause[:MAX_CAUSE_LENGTH]}: {reason}", remedy)
            page.missing = count_missing_rows(state, state["total"]) if "read" in state else 0
        return page

    def _explain_expected_page(self, response: HttpResponse, state: PageState) -> tuple[str, str] | None:
        """Return why a response without records is not the end of the pages, and a remedy. None if it may be."""
        rule = find_matching_rule(response, self._endpoint.response_actions)
        is_known_end = response.status in MISSING_PAGE_STATUSES or (rule is not None and rule.when is not None)
        return self.choices.paging.explain_expected_page(state, refused=response.status >= 400 and not is_known_end)

    def _build_request(
        self, endpoint: Endpoint, state: PageState, values: TemplateValues, credentials: Credentials | None
    ) -> HttpRequest:
        plan = self.plan
        url = parse_url(render_url(endpoint.url, values))
        bare = HttpRequest(
            method=endpoint.method,
            url=url,
            headers={},
            timeout=self._options.timeout,
            max_bytes=self._options.max_bytes,
            format=endpoint.format,
            encoding=self._options.encoding,
            cache=endpoint.cache,
            page=self.choices.paging.find_page_number(state),
            counters=_list_counters(endpoint),
        )

        if "url" in state:  # the previous page has named the URL of this one
            url = resolve_link(url, state["url"])
        if not self._is_at_home(url):  # credentials stay at their origin
            return msgspec.structs.replace(bare, url=url)

        values = {**values, "token": credentials.token if credentials else None}
        headers = {} if credentials is None else dict(credentials.headers)
        if "token" in plan.placeholders:  # the task places the token itself
            headers.pop("Authorization", None)
        headers |= plan.fixed_headers or {
            name: to_text(text) for name, text in render_template(plan.headers, values).items()
        }

        params = render_params(endpoint.params, values) if endpoint.params else []
        if "url" in state:
            url = resolve_link(url, self._restore_link(state["url"], params))
            params = [(name, value) for name, value in params if name not in url.query]
        if continuation := state.get("params"):
            params = [(name, value) for name, value in params if name not in continuation]
            params += continuation.items()

        body = endpoint.body and render_template(endpoint.body, values)
        return msgspec.structs.replace(bare, url=set_params(url, params), headers=headers, body=body)

    def _remove_own_params(self, state: PageState, request: HttpRequest, values: TemplateValues) -> None:
        """Remove the task's own parameters from a state. They may be secret, so no position may contain them."""
        if "url" in state:
            state["url"] = self._store_link(state["url"], request)
        if "params" in state:
            own = render_params(self._endpoint.params, values)
            state["params"] = dict(pair for pair in state["params"].items() if pair not in own)

    def _store_link(self, link: str, request: HttpRequest) -> str:
        """Return a link without the task's own parameters, and remember how the server wrote it."""
        sent = {(name, value) for name, value in request.url.query.items() if name in self._endpoint.params}
        link = str(remove_params(URL(link, encoded=True), lambda _, value: value == MASK))
        stripped = _strip_params(link, sent)
        self._written_links[stripped] = link
        return stripped

    def _restore_link(self, stripped: str, params: Collection[tuple[str, str]]) -> str:
        """Return a link as the server wrote it, unless the run has resumed or a value such as `{token}` has changed."""
        link = self._written_links.get(stripped, stripped)
        return link if _strip_params(link, params) == stripped else stripped

    @staticmethod
    def _check_readable(response: HttpResponse) -> None:
        """Raise Retryable for what gateways in trouble send: empty bodies, web pages and JSON that is cut off."""
        if not response.body.strip():
            if response.status != HTTPStatus.NO_CONTENT:
                raise Retryable(f"{response.request}: {response.status} with an empty body", code="empty-answer")
        elif response.parse_error is not None:
            kind = response.headers.get("Content-Type", "unknown")
            problem = (
                f"{response.parse_error} ({USE_CRAWL})" if response.parse_error == WEB_PAGE else response.parse_error
            )
            raise Retryable(
                f"{response.request}: the response is {problem}; content type {kind}: {response.excerpt}",
                code="unreadable",
            )


def _list_counters(endpoint: Endpoint) -> frozenset[str]:
    """Name the parameters that hold a page number or an offset, in the task or in the links of an API."""
    if "?" not in endpoint.url and not endpoint.params:
        return USUAL_COUNTERS
    stated = dict(parse_qsl(endpoint.url.partition("?")[2])) | endpoint.params
    placed = {name for name, value in stated.items() if _COUNTER.fullmatch(str(value))}
    return USUAL_COUNTERS.difference(stated).union(placed)  # the task may send a masked cursor as `offset`


def _strip_params(link: str, params: Collection[tuple[str, str]]) -> str:
    return str(remove_params(URL(link, encoded=True), lambda name, value: (name, value) in params))
