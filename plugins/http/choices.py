"""Chooses the options that a task leaves out: where the rows are, and how to ask for the next page.

A choice is a plain option, so the pages are then read and checked as if the task had stated it. It is made at a first
page, and holds for the rest of the run: for later parents and windows and, through the position, after a restart.

A list of a usual page size that says nothing of further pages may be complete, or cut off. If no request tells which,
that is a note and not a doubt, because most such lists are complete.

A request such as `limit=10` may mean ten rows in all. If a trial finds further rows, that is a doubt, because only the
user knows. But a request with `{since}` asks for all rows of a period, so its pages are followed.

A POST is sent again only if its response has a token for further rows, which shows that it is a search.
"""

import asyncio
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from collect_node._plugin.notices import NoticeText, as_warning
from collect_node._plugin.outcomes import MISSING_PAGES
from collect_node.plugin import Permanent
from plugins.http.advice import format_options, list_settings, propose_body_options
from plugins.http.conventions import Convention, asks_for_count, asks_for_one_page, list_conventions, looks_full
from plugins.http.envelope import Envelope, Hint
from plugins.http.fetch import HttpResponse
from plugins.http.graphql import is_graphql_request
from plugins.http.lists import choose_records, find_columns, find_keyed_row, is_empty_envelope
from plugins.http.options import Endpoint
from plugins.http.paging import READ_ONE_PAGE, Paginator
from plugins.http.plans import EndpointPlan
from plugins.http.probing import FetchSample, Findings, Prober, Sample
from plugins.http.records import PageContent, is_single_record
from plugins.http.selector import Selector
from plugins.http.template import PAGING_PLACEHOLDERS, find_placeholders

MAX_DOUBTFUL_CONVENTIONS = 3
"""The conventions to try in each place if a page only looks full, or a later parent repeats an uncertain hint."""
MIN_LARGE_PAGE = 100
"""A page with this many rows seldom looks full by chance, so all conventions are tried."""
_PAGING_VALUES = '"{page}", "{page:0}" or "{offset}"'
_STORED_BODY = "body_fields"
"""The key of a chosen `body` in a position."""


def add_options(endpoint: Endpoint, options: Mapping[str, Any]) -> Endpoint:
    if not options:  # a copy would check all options again
        return endpoint
    merged = {name: _merge_values(getattr(endpoint, name), value) for name, value in options.items()}
    return msgspec.structs.replace(endpoint, **merged)


def _merge_values(stated: Any, chosen: Any) -> Any:
    if not (isinstance(stated, dict) and isinstance(chosen, dict)):
        return chosen
    return stated | {name: _merge_values(stated.get(name), value) for name, value in chosen.items()}


def list_open_forms(table: dict[str, Any]) -> list[dict[str, Any]]:
    """List the forms of a source's options without the paging, the rows or both."""
    unpaged = {name: value for name, value in table.items() if name not in ("next", "params")}
    for name, value in table.get("params", {}).items():
        if find_placeholders(value).keys().isdisjoint(PAGING_PLACEHOLDERS):
            unpaged.setdefault("params", {})[name] = value

    forms = []
    for base, omitted in itertools.product((unpaged, table), (("records", "columns"), ("records",), ())):
        form = {name: value for name, value in base.items() if name not in omitted}
        if form != table and form not in forms:
            forms.append(form)
    return forms


class Choices:
    """The choices for one endpoint.

    Attributes:
        options: The chosen options.
        advice: The options that the task should set for further pages, if they cannot be chosen.
        endpoint, paging, path: The endpoint, its paginator and the path to its records, with the choices applied.

    """

    def __init__(
        self, stated: Endpoint, plan: EndpointPlan, report: Callable[[NoticeText], None], findings: Findings
    ) -> None:
        self._stated = stated
        self._findings = findings
        self._report = report
        self._search_ended: asyncio.Event | None = None
        """Set during a search, because the first pages of several parents arrive at the same time."""
        self._has_searched = False
        self._longest = 0
        """The most rows in a first page. A page with fewer is not full."""
        self._link = ""
        """Where the pages have the link to the next one, if they do. Following it needs no option."""
        self._link_option: str | None = None
        self._caveat = ""
        """The note on a page that looks cut off, although no way to a second one was found."""
        self.advice = ""
        self._is_limit_stated = False
        self.options: dict[str, Any] = {}
        self.endpoint = stated
        self.paging = plan.paging
        self.path = plan.path

    def set_options(self, options: dict[str, Any]) -> None:
        self.options = options
        self.endpoint = add_options(self._stated, options)
        self.paging = Paginator(self.endpoint, is_chosen="params" in options)
        self.path = Selector(self.endpoint.records)

    def encode_options(self) -> dict[str, Any]:
        """Return the chosen options as a position stores them."""
        return {_STORED_BODY if name == "body" else name: value for name, value in self.options.items()}

    def restore_options(self, stored: Mapping[str, Any]) -> None:
        self.set_options({"body" if name == _STORED_BODY else name: value for name, value in stored.items()})

    @property
    def plain_options(self) -> dict[str, Any]:
        return {**self.options, "next": self._link_option} if self._link_option else self.options

    def list_labels(self, *, with_caveats: bool) -> list[str]:
        labels = []
        if "records" in self.options:
            labels.append(f"rows: {self.options['records']}")

        pages = self.options.get("next", self._link)
        for name, placeholder in self.options.get("params", {}).items():
            pages = f"{pages} as {name}" if pages else f"{name}={placeholder}"
        if "body" in self.options:
            pages += "".join(f" as {name}" for name, _ in list_settings(self.options["body"], "body."))
        if pages:
            labels.append(f"pages: {pages}")
        elif self._caveat and with_caveats:
            labels.append(self._caveat)
        return labels

    @property
    def has_filled_limit(self) -> bool:
        """Whether the only page has just the rows that its request asks for, and no way to others was found."""
        return bool(self._caveat) and self._is_limit_stated

    def drop_caveat(self) -> bool:
        """Forget that the size of the only page may be a limit of the API, and return whether it may."""
        had_caveat = bool(self._caveat)
        self._caveat = ""
        return had_caveat

    def has_no_rows(self, response: HttpResponse) -> bool:
        """Check for a first page that leaves its empty list out. It is neither a row nor an error."""
        if self._stated.records:
            return False
        return is_empty_envelope(response) or ("records" in self.options and response.document == {})

    def accept_keyed_row(self, response: HttpResponse, key: Sequence[str]) -> bool:
        """Decide whether a response is one row because it has the sink's key. Warns if it might be an envelope."""
        row = None if self.endpoint.records else find_keyed_row(response, key)
        if row is not None and row.rival:
            self._report(
                as_warning(
                    f"the response was stored as one row, but its list {row.rival} may have the key {', '.join(key)} "
                    "too; "
                    f'set records = "@" to confirm that, or records = "{row.rival}" if the list holds the rows'
                )
            )
        return row is not None

    def choose_rows(self, response: HttpResponse) -> None:
        """Choose the list in a first page, unless one is stated or was chosen before."""
        if self.endpoint.records:
            return
        options = choose_records(response)
        if not options or _stays_one_row(response, Selector(options["records"])):
            return

        if self._stated.columns:
            options.pop("columns", None)
        self.set_options(self.options | options)

    def check_page(self, response: HttpResponse, content: PageContent) -> None:
        """Raise Permanent if a page has its rows in another place, or names other columns than the chosen ones."""
        if "records" in self.options and content.source is None:
            other = choose_records(response).get("records", "@")
            rows = Selector(other).extract_value(response)
            if rows and isinstance(rows, list):
                raise Permanent(
                    f"{response.request}: the response has its rows in {other!r}, but an earlier one in "
                    f'{self.path.path!r}; to read both, set records = "{self.path.path} || {other}"',
                    code="records",
                )

        if "columns" not in self.options or not content.items:
            return
        columns = find_columns(content.ancestors[-1])
        if columns and columns != self.options["columns"]:
            raise Permanent(
                f"{response.request}: the response has the columns {columns}, but an earlier one had "
                f"{self.options['columns']}; ask the API for a fixed list of columns",
                code="columns",
            )

    async def choose_paging(
        self, response: HttpResponse, content: PageContent, envelope: Envelope, fetch: FetchSample | None
    ) -> HttpResponse | None:
        """Choose how to continue a first page, unless that is settled. Returns the second page if it was requested.

        `fetch`: None if no trial requests may be sent.
        """
        while self._search_ended is not None:
            await self._search_ended.wait()
        if self._link or self.advice or not self.paging.is_unstated or content.is_whole_document:
            return None

        hint = None
        if envelope.has_hints:
            if link := envelope.find_link():
                self._link = link.path
                self._link_option = link.find_selector(response)
                return None
            hint = envelope.find_promise() or envelope.find_token()

        if content.count > self._longest:
            self._longest = content.count
            self._caveat = ""  # the size of an earlier page was not the limit
        is_full = content.count == self._longest and looks_full(response, content, envelope)
        if hint is None and (not is_full or asks_for_one_page(response)):
            return None

        self._search_ended = ended = asyncio.Event()
        try:
            return await self._try_conventions(Sample(response, content), envelope, hint, fetch)
        finally:
            self._search_ended = None
            ended.set()

    async def _try_conventions(
        self, first: Sample, envelope: Envelope, hint: Hint | None, fetch: FetchSample | None
    ) -> HttpResponse | None:
        response, content = first
        conventions = list_conventions(response, content, envelope, self.path)
        is_get = response.request.method == "GET"
        trials = conventions if is_get else [each for each in conventions if each.kind in ("token", "link")]
        if fetch is not None and (is_get or trials):
            if second := await self._search(first, fetch, trials, hint):
                return second
            conventions = [each for each in conventions if each not in trials]
        elif hint is None:
            self._note_full_page(first)

        if hint is not None and not self.advice:
            self._write_advice(response, conventions, envelope.find_token())
        return None

    def _note_full_page(self, first: Sample) -> None:
        response, content = first
        self._is_limit_stated = asks_for_count(response, content.count)
        if is_graphql_request(response.request):
            remedy = "ask for its pageInfo"
        else:
            place = "body" if isinstance(self._stated.body, dict) else "params"
            remedy = f'set {place}.NAME to {_PAGING_VALUES}, or to "{{cursor}}" with the path of a token in next'
        cause = "are all that the request asks for" if self._is_limit_stated else "may be a limit of the API"
        self._caveat = (
            f"pages: found only one, but its {content.count:,} rows {cause} "
            f"(if it has more, {remedy}, otherwise {READ_ONE_PAGE})"
        )

    async def _report_failed_search(self, first: Sample, prober: Prober) -> None:
        if parameter := await prober.find_effective_parameter():
            self._report(
                MISSING_PAGES.attach(
                    f"{first.response.request}: the parameter {parameter} brings other rows, but they do not exactly "
                    "continue the first page",
                    f"set it in params to {_PAGING_VALUES}, as the API expects. If the first page is enough, set next "
                    '= ""',
                )
            )
        elif not prober.has_found_end:
            self._note_full_page(first)

    def _write_advice(self, response: HttpResponse, untested: list[Convention], token: Hint | None) -> None:
        request = response.request
        if request.method != "GET":
            options = propose_body_options(response, untested, body=self._stated.body, records=self.path)
            if options:
                self.advice = request.mask_credentials(format_options(self.options | options))
                if not is_graphql_request(request):
                    self.advice += ". The API's documentation may give the parameter another name"
                return

        path = token.find_selector(response) if token is not None and token.certain else None
        if path is not None and not is_graphql_request(request):
            place = "body" if isinstance(self._stated.body, dict) else "params"
            settings = format_options({"next": path, place: {"NAME": "{cursor}"}})
            self.advice = f"{settings}, where NAME is the parameter in the API's documentation"

    async def _search(
        self, first: Sample, fetch: FetchSample, conventions: list[Convention], hint: Hint | None
    ) -> HttpResponse | None:
        response, content = first
        is_certain = hint is not None and hint.certain
        is_first_suspicion = (hint is not None or content.count >= MIN_LARGE_PAGE) and not self._has_searched
        if not is_certain and not is_first_suspicion:
            places = {each.place for each in conventions}
            conventions = conventions[: MAX_DOUBTFUL_CONVENTIONS * len(places)]
        self._has_searched = True

        prober = Prober(first, fetch)
        proof = await prober.find_convention(conventions, self._findings)
        if proof is None:
            if hint is None:  # otherwise the paginator reports it
                await self._report_failed_search(first, prober)
            return None

        options = proof.convention.options
        # An empty or a first token in the request, as in `cursor=*`, is how some APIs are asked to begin.
        is_number_stated = proof.convention.kind != "token" and proof.convention.parameter in response.request.url.query
        is_page_stated = is_number_stated or (asks_for_one_page(response) and not proof.convention.first_token)
        wants_period = "since" in self._stated.placeholders
        is_count_stated = hint is None and asks_for_count(response, content.count) and not wants_period
        if not is_page_stated and not is_count_stated:
            self.set_options(self.options | options)
            return proof.second.response

        self.advice = format_options(options)
        if hint is None:  # otherwise the paginator reports it
            self._report(
                MISSING_PAGES.attach(
                    f"{response.request}: the API has more than the {content.count:,} rows that the request asks for",
                    f"to read all, set {self.advice}. If these are enough, {READ_ONE_PAGE}",
                )
            )
        return None


def _stays_one_row(response: HttpResponse, path: Selector) -> bool:
    """Check for a document that reads as one row, and does not present itself as a page. Copies keep that form."""
    if not isinstance(response.document, dict) or not is_single_record(response.document):
        return False
    origin = path.find_origin(response.document)
    rows = origin.value or []
    envelope = Envelope(response, PageContent(rows, rows, source=origin.value, ancestors=origin.ancestors))
    if origin.value is None:
        return not envelope.is_complete
    return envelope.find_promise() is None and envelope.find_token() is None
