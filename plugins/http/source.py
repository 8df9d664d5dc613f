"""Collects REST APIs page by page.

A run is one shard, because each page depends on the one before. A range run has one shard for each part of the range. A
page is a batch. The rate limit counts requests.

The position is `{"done": true}` at the end. Otherwise it names the next page, as `plugins.http.levels` explains. If
the time to collect is cut into windows, `from` and `until` in it say which part is still missing. `from` alone is the
start date in the API's spelling. `as` is the form of the times. `began` is the time at which an incremental run began.
`chosen` has the options that the run has chosen for each level; see `plugins.http.choices`. `restart` is set after the
API has cut its results off; see `plugins.http.caps`. An incremental run adds what `plugins.http.run_memory` explains.
"""

import contextlib
import functools
from collections.abc import AsyncGenerator, Iterator, Sequence
from datetime import datetime
from typing import Any

import msgspec
from yarl import URL

from collect_node._data.exact_json import to_text
from collect_node._data.ordering import INSTANT, NUMBER, get_domain, move_back, to_sort_key, unwrap_cursor
from collect_node._data.spelling import has_time_of_day, spell_like
from collect_node._data.types import Field
from collect_node._data.values import infer_type
from collect_node._plugin.evolution import transpose_records
from collect_node._plugin.hosts import find_addresses
from collect_node._plugin.notices import as_note
from collect_node._plugin.outcomes import FUTURE_CURSOR, MISSING_PAGES
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Permanent,
    PluginContext,
    Position,
    Record,
    Schema,
    ShardPlan,
    Since,
    Source,
    Stream,
)
from plugins.catalog.capabilities import (
    AnnouncesEnd,
    ChecksFirstRequest,
    ChoosesOptions,
    DefaultsToUtc,
    HandlesFutureTimes,
)
from plugins.http.caps import RESTART_KEY, CappedAnswer, Restart
from plugins.http.choices import list_open_forms
from plugins.http.client import HttpClient
from plugins.http.endpoint import ApiPage, EndpointReader
from plugins.http.known_parents import KnownParents, OwnStart
from plugins.http.levels import NestedEndpoints, PageStep, omit_keys
from plugins.http.old_positions import decode_position
from plugins.http.options import HttpOptions, parse_origin
from plugins.http.paging import ASK_FOR_LESS, PageState
from plugins.http.plans import ensure_plan
from plugins.http.range_zones import find_shifted_period, list_zone_notes
from plugins.http.run_memory import RunMemory, select_entries, suggest_reading_again
from plugins.http.selection import TimeFilter, format_timestamp
from plugins.http.template import OWN_FORMAT, TIME_ZONE, TemplateValues, has_hour, render_template
from plugins.http.time_zone import is_local_time
from plugins.shared.reading.future import MAX_CLOCK_SKEW, MAX_UTC_OFFSET, has_zone, is_ahead

DONE: PageState = {"done": True}
OWN_START = "own start"
"""The key of the `OwnStart` in the values of a page whose parent the last run has not read."""


class TimeWindow(msgspec.Struct, frozen=True):
    """The time span of one request. `shared_state`: what positions in it have in common. `after`: the next position."""

    since: Any
    until: Any
    shared_state: PageState
    after: PageState


class WindowRequest(msgspec.Struct, frozen=True, kw_only=True):
    """One request for a window, with its pages. A window needs further ones if the API cuts its results off.

    Attributes:
        start: The position of its first page.
        values: Its placeholders.
        shared_state, after: As in `TimeWindow`.
        answer: Notes its rows, if a cursor could continue them; see `caps`.

    """

    start: PageState
    values: TemplateValues
    shared_state: PageState
    after: PageState
    answer: CappedAnswer | None


class HttpSource(
    Source[HttpOptions], AnnouncesEnd, ChoosesOptions, HandlesFutureTimes, ChecksFirstRequest, DefaultsToUtc
):
    """Rows of a REST API, page by page."""

    modes = frozenset({"full", "incremental", "range"})
    sharded = False
    limits_own_rate = True
    template_options = frozenset({"url"})
    operational_options = frozenset({
        "response_actions", "auth", "cache", "headers", "max_bytes", "timeout", "parent.headers", "parent.cache",
        "parent.response_actions", "proxy",
    })  # fmt: skip
    defining_options = frozenset({
        "url", "method", "params", "body", "records", "format", "columns", "next", "has_more", "parent", "add_fields",
        "formats", "window", "timezone", "stream", "encoding",
    })  # fmt: skip

    @staticmethod
    def list_hosts(options: HttpOptions) -> list[str]:
        """Leave out URLs that come from a response, because requests to another origin get no credentials."""
        return [address for address in find_addresses(options) if not address.startswith("{parent")]

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        options = self.options
        self._client = client = HttpClient(context, options.auth, reads_rows=True)
        self._plan = plan = ensure_plan(options, context.internal)
        levels = [
            EndpointReader(endpoint, level, options, client)
            for endpoint, level in zip(options.endpoints, plan.levels, strict=True)
        ]
        self._levels = NestedEndpoints(levels, concurrency=context.concurrency, report=context.report)
        self._choices = [level.choices for level in levels]
        self._encodings = [level.encodings for level in levels]
        self._has_unread_pages = False
        self._memory: RunMemory | None = None

    @property
    def chosen_options(self) -> dict[str, Any]:
        """What the source has chosen so far, as options to merge into the stated ones. Parents are left out."""
        return self._choices[-1].plain_options

    def describe_choices(self) -> str:
        """Name the choices so far, as in "rows: results; pages: next"; "" if there are none."""
        # Caveats wait for the end, because a later parent or window may settle them.
        *parents, own = [choices.list_labels(with_caveats=not self._has_unread_pages) for choices in self._choices]
        return "; ".join(own + [f"parent {label}" for labels in parents for label in labels])

    list_open_forms = staticmethod(list_open_forms)

    async def make_choices(self, context: CollectContext) -> None:
        may_spend_token = self.options.auth is not None and self.options.auth.refresh_token is not None
        if may_spend_token or any(endpoint.method != "GET" for endpoint in self.options.endpoints):
            return
        async with contextlib.aclosing(self.collect(context)) as batches:
            async for batch in batches:
                if batch.records or batch.dropped:
                    return

    async def warm_up(self) -> None:
        await self._client.warm_up(parse_origin(self.options.endpoints[0].url))

    async def check_connection(self) -> None:
        """Make the first request. Skip it if it has side effects, such as ordering a report."""
        if self._levels.is_read_only:
            await self._sample_records()

    async def check_first_request(self, context: CollectContext) -> None:
        now = format_timestamp(self.context.clock())
        if window := next(self._list_windows(self._build_time_filter(context), now, {}), None):
            await self._levels.check_first_request(self._build_values(now, window.since, window.until))

    def _build_values(self, now: str, since: Any = None, until: Any = None) -> TemplateValues:
        form = self._memory.style.format if self._memory else ""
        return {"now": now, "since": since, "until": until, TIME_ZONE: self._plan.zone, OWN_FORMAT: form}

    async def discover(self) -> list[Stream]:
        records = await self._sample_records()
        columns = transpose_records(records)
        fields = tuple(Field(name, infer_type(values), inferred=True) for name, values in columns.items())
        name = self.options.stream or URL(self.options.url).path.rstrip("/").rpartition("/")[2]

        ids = {to_text(record["id"]) for record in records if record.get("id") is not None}
        has_unique_ids = bool(records) and len(ids) == len(records)
        return [Stream(name=name, schema=Schema(fields, ("id",) if has_unique_ids else ()))]

    async def _sample_records(self) -> list[Record]:
        """Return the first records of the source. `{since}` and `{until}` have no value."""
        values = self._build_values(format_timestamp(self.context.clock()))
        async with contextlib.aclosing(self._levels.iter_pages({}, values)) as page_steps:
            async for step in page_steps:
                if step.page.cutoff and not step.page.records:
                    self.context.report(step.page.cutoff)
                if step.page.records or step.after is None:
                    return step.page.records
        return []

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        """Plan one shard. A range run has one for each part of the range, so that finished parts are recorded."""
        home = self._plan.levels[-1].home
        host = None if home is None else home.host
        if request.range is None:
            return [ShardPlan(key="0", start=select_entries(request) or None, affinity=host)]

        # The bounds keep the user's spelling, because the API may not accept another.
        example = request.range.from_
        parts = [self._spell_bounds(gap, example) for gap in request.ranges or [(example, request.range.to)]]
        if (step := request.range.step) is not None:
            parts = [piece for gap in parts for piece in self._split_period(gap, step, example, option="range")]
        return [ShardPlan(key=f"{index:04d}", affinity=host, covers=part) for index, part in enumerate(parts)]

    async def collect(self, context: CollectContext) -> AsyncGenerator[Batch, None]:
        position: Position = context.resume
        rest = decode_position(position)
        if rest.get("done"):
            return

        selection, began = self._begin_attempt(context, rest)
        is_first = position is None
        memory = self._memory
        pages = self._read_in_own_spelling(memory, selection, rest) if memory else self._read_batches(selection, rest)
        async with contextlib.aclosing(pages) as batches:
            async for batch in batches:
                is_snapshot = is_first and batch.end is DONE  # the run has only one page
                now = self._client.server_time or self.context.clock()
                if is_first and memory:  # the API's clock may be behind that of the node
                    began = min(began, format_timestamp(now))
                is_first = False
                if since := context.request.since:  # the highest value of the run becomes the next cursor
                    self._refuse_cursor_ahead(since, selection)
                    selection.cap_cursor(batch, None if is_snapshot else began, now)
                elif selection.exceeded_bounds and (doubt := find_shifted_period(selection, self.options)):
                    self.context.report(doubt)

                self.is_at_end = batch.end is DONE
                self._has_unread_pages = not self.is_at_end
                if self._has_unread_pages:
                    batch.end = {**batch.end, **self._build_run_state(selection, began)}
                for report in self._encodings:
                    await report.name_guesses(context)
                for page in memory.pass_page(batch) if memory else [batch]:
                    page.start = position
                    position = page.end
                    yield page

        if memory and context.resume is None:  # a resumed run has not seen the earlier pages
            self.highest_cursor = selection.get_highest_value()
        if selection.field or self._plan.local_formats:
            self._report_notes(selection)
        for report in self._encodings:
            await report.remember_guesses(context)

    def _begin_attempt(self, context: CollectContext, position: PageState) -> tuple[TimeFilter, str]:
        """Take the result of `_build_run_state` out of a position. Returns the filter, and when the run began."""
        layout = position.pop("as", "")
        began = position.pop("began", "")
        chosen = position.pop("chosen", [])
        for choices, options in zip(self._choices, chosen, strict=False):
            choices.restore_options(options)
        if context.request.since is None:
            return self._build_time_filter(context, layout=layout), began

        began = began or format_timestamp(self.context.clock())
        self._memory = RunMemory(self.context, context, self.options)
        selection = self._build_time_filter(self._memory.context, layout=layout)
        progress = chosen[-1] if len(chosen) > len(self._choices) else {}
        self._memory.start(selection, datetime.fromisoformat(began).timestamp(), progress)
        if self._memory.parents:
            self._levels.list_periods = functools.partial(self._list_periods, self._memory.parents)
        return selection, began

    def _list_periods(
        self, known: KnownParents, parents: Sequence[dict[str, Any]], values: TemplateValues
    ) -> list[list[dict[str, Any]]]:
        """Let the new ones among the parents of a page be read from their own start; see `ListPeriods`."""
        return [self._list_own_periods(own, values) if own else [{}] for own in known.find_own_starts(parents)]

    def _list_own_periods(self, own: OwnStart, values: TemplateValues) -> list[dict[str, Any]]:
        start = unwrap_cursor(own.value)
        if is_local_time(values["since"]):
            start = self._plan.zone.to_local_time(start)
        if start is not None:
            start = self._widen_start(spell_like(start, values["since"]))
        if self.options.window is None or start is None:
            return [{"since": start, OWN_START: [*own]}]
        windows = self._split_window(start, values["since"], self.options.window)
        return [*({"since": low, "until": high, OWN_START: [*own]} for low, high in windows), {OWN_START: [*own]}]

    def _build_run_state(self, selection: TimeFilter, began: str) -> PageState:
        """Return what a run that resumes must keep: its bound, the layout of its times, and its choices."""
        state: PageState = {}
        if selection.is_open_ended:
            state["began"] = began
        if selection.layout:
            state["as"] = selection.layout
        if self._memory or any(choices.options for choices in self._choices):
            state["chosen"] = [choices.encode_options() for choices in self._choices]
        return state

    def _build_time_filter(self, context: CollectContext, *, layout: str = "") -> TimeFilter:
        server_filters = not self._plan.placeholders.isdisjoint({"since", "until"})
        return TimeFilter(
            context,
            self.options,
            self._plan.zone,
            server_filters=server_filters,
            layout=layout,
            local_formats=self._plan.local_formats,
            now=self.context.clock(),
        )

    def _refuse_cursor_ahead(self, since: Since, selection: TimeFilter) -> None:
        """Doubt a cursor in the future. No run moves it there, but a stored one may be."""
        if selection.unix_times.has_passed_future_time:
            problem = f"{since.field!r} is a Unix time, and an earlier page has one that would hide the rows up to it"
            self.context.report(FUTURE_CURSOR.attach(problem, f'set formats."{since.field}" to "epoch" or "epoch_ms"'))
        limit = (
            max(self._client.server_time or 0, self.context.clock()) + MAX_CLOCK_SKEW
        )  # a cache may give an old date
        if not selection.has_standard_layout:  # a local time in another layout becomes a cursor as if it were in UTC
            limit += MAX_UTC_OFFSET
        is_start = since.value == since.start  # the task is meant to wait for that time
        if is_start or not (is_ahead(since.value, limit) or selection.unix_times.is_ahead(since.value, limit)):
            return

        remedy = suggest_reading_again(self.context, since)
        problem = f"the cursor of {since.field!r} lies ahead of the API's clock, and hides the rows up to that time"
        self.context.report(FUTURE_CURSOR.attach(problem, ("to copy them, ", remedy)))

    def _report_notes(self, selection: TimeFilter) -> None:
        if selection.has_future_records:
            self.context.report(
                as_note(
                    f"rows with a time in the future in {selection.field!r} are left out until that time, because they "
                    "would hide the rows before it; to collect them at once, give every sink a key"
                )
            )
        if self._plan.local_formats or selection.outside:
            for note in list_zone_notes(selection, self.options):
                self.context.report(note)

    async def _read_in_own_spelling(
        self, memory: RunMemory, selection: TimeFilter, position: PageState
    ) -> AsyncGenerator[Batch, None]:
        """Yield the pages of an incremental run. Begin again if the first ones show that `{since}` must be another."""
        may_begin_again = "since" in self._plan.placeholders and not position and self._levels.is_read_only
        is_first_page = True
        parents = memory.parents
        start: PageState | None = position
        while start is not None:
            async with contextlib.aclosing(self._read_batches(selection, start)) as batches:
                start = None
                async for batch in batches:
                    if parents and parents.is_on_trial:
                        if not parents.end_trial(batch.records, is_last=batch.end is DONE):
                            continue
                        start = {}
                    elif memory.learn_style(selection, may_begin_again=may_begin_again):
                        start = {}
                    elif may_begin_again and is_first_page:
                        is_first_page = False
                        start = self._find_earlier_start(memory, selection, batch.records)
                    if start is not None:
                        memory.forget_pages()
                        break
                    may_begin_again = may_begin_again and not (batch.records or batch.rejected)
                    yield batch

    def _find_earlier_start(self, memory: RunMemory, selection: TimeFilter, rows: Sequence[Record]) -> PageState | None:
        """Return the position at which an incremental run must begin again after this first page, if it must."""
        if not memory.style.is_early and memory.rows.lacks_bound(rows):
            memory.rows.steps_back = True
            return {}
        if self.options.sends_unformatted("since") and (start := selection.respell_start(rows)):
            return {"from": start}
        return None

    async def _read_batches(self, selection: TimeFilter, position: PageState) -> AsyncGenerator[Batch, None]:
        """Yield the pages from `position` on. The caller sets `start` of each batch."""
        now = format_timestamp(self.context.clock())
        for window in self._list_windows(selection, now, position):
            start: PageState | None = position and omit_keys(position, "from", "until")
            position = {}  # the following windows begin at their first page
            while start is not None:
                request = self._plan_request(selection, window, start, now)
                start = None
                async with contextlib.aclosing(self._levels.iter_pages(request.start, request.values)) as steps:
                    async for step in steps:
                        batch = self._build_batch(selection, request, step)
                        start = self._continue_cut_answer(step.page, request.answer)
                        if start is not None:
                            batch.end = {**start, **window.shared_state}
                        yield batch

    def _plan_request(self, selection: TimeFilter, window: TimeWindow, start: PageState, now: str) -> WindowRequest:
        shared_state = window.shared_state
        restart = None
        if RESTART_KEY in start:
            restart = msgspec.convert(start[RESTART_KEY], Restart)
            shared_state = {**shared_state, RESTART_KEY: start[RESTART_KEY]}
            start = omit_keys(start, RESTART_KEY)
        is_plain_cursor = selection.is_open_ended and selection.field and len(self._plan.levels) == 1
        return WindowRequest(
            start=start,
            values=self._build_values(now, restart.since if restart else window.since, window.until),
            shared_state=shared_state,
            after=window.after,
            answer=CappedAnswer(selection, restart, is_resumed=bool(start)) if is_plain_cursor else None,
        )

    def _build_batch(self, selection: TimeFilter, request: WindowRequest, step: PageStep) -> Batch:
        page = step.page
        records: Sequence[Record] = page.records
        if answer := request.answer:
            may_shift = self._memory is not None and self._memory.style.is_early
            if problem := answer.explain_broken_restart(page, may_shift=may_shift):
                self.context.report(MISSING_PAGES.attach(f"the API has cut its results off: {problem}", ASK_FOR_LESS))
            records = answer.select_new_rows(page)

        end = request.after if step.after is None else {**step.after, **request.shared_state}
        batch = Batch(self.options.stream, records, None, end, page.size, page.rejected)
        self._finish_batch(batch, selection, step.values)
        if page.not_finite:
            self.context.count_changed_values("any field", "NaN or infinity became null", page.not_finite)
        return batch

    def _continue_cut_answer(self, page: ApiPage, answer: CappedAnswer | None) -> PageState | None:
        """Return the position of the request for the rows that an API has cut off, if any. Raises Doubt without one."""
        if answer is None and page.cutoff is None:
            return None
        can_ask_again = "since" in self._plan.placeholders and self._levels.is_read_only
        if page.cutoff is None and page.fills_limit and answer and self._memory and can_ask_again:
            if answer.ends_above(self._memory.cursor):
                problem = f"the API has sent only the {len(page.records):,} newest rows, which do not reach the cursor"
                self.context.report(MISSING_PAGES.attach(problem, "raise the request's limit, or state the pagination"))
            restart = answer.plan_restart(0)
            return {RESTART_KEY: msgspec.to_builtins(restart)} if restart else None
        if page.cutoff is None:
            # The next run would ask for the rest of a full page. But it would get the same rows below the cursor.
            is_stuck = page.may_be_cut and self._memory is not None and self._memory.rows.ends_at_cursor(page.records)
            restart = answer.plan_restart(0) if answer and can_ask_again and is_stuck else None
            return {RESTART_KEY: msgspec.to_builtins(restart)} if restart and not restart.is_from_last else None
        if answer and answer.has_reached_cursor():
            return None
        if answer and can_ask_again and (restart := answer.plan_restart(page.missing)):
            return {RESTART_KEY: msgspec.to_builtins(restart)}
        self.context.report(page.cutoff)
        return None

    def _finish_batch(self, batch: Batch, selection: TimeFilter, values: TemplateValues) -> None:
        """Add the fields of the option `add_fields`, then leave out the records that the run did not ask for."""
        if self.options.add_fields and batch.records:
            more = render_template(self.options.add_fields, values)
            batch.records = [{**record, **more} for record in batch.records]
        records = batch.records
        selection.filter_batch(batch, own_start=values.get(OWN_START))
        if self._memory and self._memory.rewinds:
            self._memory.rewinds.note_rows(records, batch.records)
        if self._memory and self._memory.parents:
            self._memory.parents.note_parent(values, batch.records, selection)
        batch.dropped = [*batch.dropped, *self._levels.dropped]
        self._levels.dropped.clear()

    def _list_windows(self, selection: TimeFilter, now: str, position: PageState) -> Iterator[TimeWindow]:
        """Yield the time to collect, in parts that one request may ask for."""
        since = position.get("from", unwrap_cursor(selection.since))
        if selection.is_open_ended and "from" not in position:
            since = self._widen_start(self._memory.rows.step_back(since) if self._memory else since)
        until = selection.until
        length = self.options.window
        needs_end = length is not None or "until" in self._plan.placeholders
        if selection.is_open_ended and needs_end:
            until = _format_now_as_cursor(since, now, self.context.clock())
            if self._memory and self._memory.style.format and self.options.sends_unformatted("until"):
                until = format_timestamp(self.context.clock() + MAX_UTC_OFFSET + 86_400)  # it may be a local date
            elif self.options.sends_unformatted("until"):
                until = _spell_end_of_run(until, since, self.context.clock())
            elif is_local_time(since):
                until = self._plan.zone.to_local_time(until)
            until = position.get("until", self._widen_bound("until", until))  # a resumed run keeps its end
        elif length is None:
            shared_state = {"from": since} if "from" in position else {}
            yield TimeWindow(since, until, shared_state, DONE)
            return

        cuts = [(since, until)] if length is None else self._split_window(since, until, length)
        for low, high in cuts:
            after = DONE if high == cuts[-1][1] else {"from": high, "until": until}
            yield TimeWindow(low, high, {"from": low, "until": until}, after)

    def _widen_start(self, since: Any) -> Any:
        """Return the value for the `{since}` of an incremental run that needs the rows from `since` on."""
        if self._memory and self._memory.style.is_early and get_domain(since) == INSTANT:
            return spell_like(move_back(since, MAX_UTC_OFFSET), since)
        return self._widen_bound("since", since)

    def _widen_bound(self, placeholder: str, value: Any) -> Any:
        """Let an incremental run ask for more if its bound would be sent as a local time that occurs twice."""
        if any(name == placeholder and has_hour(form) for name, form in self._plan.local_formats):
            return self._plan.zone.leave_repeated_hour(value, -1 if placeholder == "since" else 1)
        return value

    def _split_window(self, since: Any, until: Any, length: str | float) -> list[tuple[Any, Any]]:
        if since is None:
            raise Permanent("the option window needs a time to begin at: set start in [incremental]", code="window")
        low = to_sort_key(since)
        high = to_sort_key(until)
        if low is not None and high is not None and low >= high:
            return []
        return self._split_period((since, until), length, since, option="window")

    def _split_period(
        self, bounds: tuple[Any, Any], step: str | float, example: Any, *, option: str
    ) -> list[tuple[Any, Any]]:
        """Cut a period into parts whose bounds are written like `example`. An error names the `option`."""
        try:
            parts = self._plan.zone.split_period(*bounds, step)
        except ValueError as error:
            raise Permanent(f"{option}: {error}", code=option) from None
        return [self._spell_bounds(part, example) for part in parts]

    def _spell_bounds(self, bounds: tuple[Any, Any], example: Any) -> tuple[Any, Any]:
        return self._plan.zone.spell_bound(bounds[0], example), self._plan.zone.spell_bound(bounds[1], example)


def _spell_end_of_run(until: Any, since: Any, clock: float) -> Any:
    """Write the end of an incremental run like its cursor, and late enough to include the present."""
    key = to_sort_key(since)
    if key is None or key[0] != INSTANT:
        return until
    if not has_zone(since):  # the API may take it for a local time
        clock += MAX_UTC_OFFSET
    if not has_time_of_day(since):  # the API may leave out the last day
        clock += 86_400
    return spell_like(format_timestamp(clock), since)


def _format_now_as_cursor(since: Any, now: str, clock: float) -> Any:
    """Return the present time in the form of `since`: a date, or seconds or milliseconds since 1970."""
    key = to_sort_key(since)
    if key is None or key[0] != NUMBER:
        return now
    return int(clock * 1000) if key[1] > 1e11 else int(clock)
