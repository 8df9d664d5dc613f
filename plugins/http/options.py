"""The options of the source `http`. They are checked when a task is submitted."""

import itertools
from collections.abc import Iterator
from typing import Annotated, Any, Literal

import msgspec
from yarl import URL

from collect_node._plugin.options import (
    AnySecret,
    InvalidOption,
    MaybeSecret,
    OptionProblem,
    PluginUsage,
    about,
    check_headers,
    check_hosts,
    report_ignored,
)
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node._plugin.time_zones import ZONE_FORMS, load_zone
from collect_node.plugin import Permanent, PluginOptions
from plugins.http.answer import ResponseRule, check_selector
from plugins.http.body import BodyFormat
from plugins.http.sign_in import Auth
from plugins.http.template import (
    PAGING_PLACEHOLDERS,
    find_misspelling,
    find_placeholders,
    find_unknown_formats,
    find_unknown_placeholder,
    list_local_formats,
)
from plugins.shared.options.proxy import ProxyName
from plugins.shared.records.formats import check_layouts
from plugins.shared.text.decoding import EncodingOption, check_encoding_label

MAX_RESPONSE_BYTES = 1 << 30
"""Bytes of a response. It is held in memory as a whole."""
_PLACEHOLDER_REMEDY = (
    "write the value itself, or use {page}, {offset}, {cursor}, {since}, {until}, {now}, {token}, {parent.FIELD} or "
    "{due:FORMAT}"
)


class Endpoint(PluginOptions, kw_only=True):
    """What to request, and where to find the rows and the next page in the response."""

    url: Annotated[
        str,
        about(
            "The address. Like `params`, `headers` and `body` it may hold placeholders, such as `{since}`.",
            "https://api.example.org/v1/issues",
        ),
    ]
    method: Annotated[Literal["GET", "POST", "PUT"], about("The HTTP method.", "POST")] = "GET"
    params: Annotated[
        dict[str, AnySecret],
        about("Query parameters. A list repeats the parameter.", {"state": ["open", "new"], "page": "{page}"}),
    ] = {}
    headers: Annotated[dict[str, MaybeSecret], about("Headers.", {"X-Team": "data"})] = {}
    body: Annotated[AnySecret, about("The body, sent as JSON.", {"filter": {"state": "open"}})] = None
    records: Annotated[
        str,
        about(
            "Where the response has its rows. By default the list that clearly holds them, or the whole response.",
            "data.items",
        ),
    ] = ""
    format: Annotated[BodyFormat, about("The format of the response. `auto` recognises it.", "csv")] = "auto"
    columns: Annotated[
        list[str],
        about("Names for the columns of a table whose first row does not name them.", ["time", "price"]),
    ] = []
    next: Annotated[
        str | None,
        about(
            "Where the response has the URL of the next page, or the value for `{cursor}`. An object becomes "
            'parameters. By default detected. `""`: read one page only.',
            "meta.next_cursor",
        ),
    ] = None
    has_more: Annotated[
        str | None,
        about("Whether another page follows. False, 0 or nothing: this page is the last.", "meta.has_more"),
    ] = None
    response_actions: Annotated[
        list[ResponseRule],
        about("Rules for responses that the defaults would misread.", [{"status": 404, "action": "ignore"}]),
    ] = []
    cache: Annotated[
        Annotated[float, msgspec.Meta(ge=0, le=1e8)] | None,
        about(
            "Seconds for which the same request is answered from the cache. After that, the server is asked whether "
            "the answer has changed. By default nothing is cached.",
            3600,
        ),
    ] = None

    def __post_init__(self) -> None:
        check_url_template(self.url)
        check_headers(self.headers)
        for name, value in self.params.items():
            items = value if isinstance(value, list) else [value]
            if any(isinstance(item, dict | list) for item in items):
                raise InvalidOption(
                    "params", f"{name} is not a plain value", allowed="text, numbers, booleans, lists of them"
                )
        for field in ("url", "params", "headers", "body"):
            template = getattr(self, field)
            if template and (fault := find_misspelling(template)):
                raise InvalidOption(field, fault, remedy=_PLACEHOLDER_REMEDY)
        for field in ("records", "next", "has_more"):
            check_selector(field, getattr(self, field))
        self._check_paging()

    def _check_paging(self) -> None:
        used = self.placeholders
        if "cursor" in used and not self.next:
            raise InvalidOption(
                "next",
                "is missing, so {cursor} never has a value",
                remedy='give the path of the cursor in the response, such as "meta.next"',
            )

        numbered = used.keys() & {"page", "offset"}
        if numbered and self.next:
            raise InvalidOption(
                "next",
                f"does not go with {{{min(numbered)}}}",
                remedy="place its value with {cursor}, or remove next",
            )
        for name in numbered:
            if not (used[name] or "0").isdigit():
                raise InvalidOption(
                    "params", f"{{{name}:{used[name]}}} does not begin with a number", allowed=f"{{{name}:0}}"
                )

    @property
    def placeholders(self) -> dict[str, str | None]:
        """The placeholders that requests use, with their formats."""
        if "{" not in self.url and not (self.params or self.headers or self.body):
            return {}
        return find_placeholders([self.url, self.params, self.headers, self.body])


class HttpOptions(Endpoint, kw_only=True):
    """Which API to read, and how."""

    parent: Annotated[
        Endpoint | list[Endpoint],
        about(
            "Another request, made first. `url` is then requested for each of its rows, with `{parent.id}` and so "
            "on. Several: each is the parent of the next.",
            {"url": "https://api.example.org/v1/projects"},
        ),
    ] = []
    auth: Annotated[Auth | None, about("How to sign in.")] = None
    proxy: ProxyName = ""
    add_fields: Annotated[
        dict[str, Any],
        about("Fields to add to each row.", {"project": "{parent.id}", "read_at": "{now}"}),
    ] = {}
    formats: Annotated[
        dict[str, str],
        about(
            "How the time in a field is written: a format of `strptime`, `epoch` or `epoch_ms`. By default detected "
            "from the first page.",
            {"updated": "%d.%m.%Y"},
        ),
    ] = {}
    window: Annotated[
        str | float | None,
        about(
            "The longest time between `{since}` and `{until}` in one request. Longer spans are split.",
            "31d",
            "month",
        ),
    ] = None
    encoding: EncodingOption = ""
    timezone: Annotated[
        str | None,
        about("The API's [time zone](#time-zones), as a name or an offset. By default UTC.", "Asia/Shanghai"),
    ] = None
    stream: Annotated[str, about("A label for the rows.", "issues")] = ""
    timeout: Annotated[float, about("Seconds for one request, without its wait for a free connection.", 60)] = 30.0
    max_bytes: Annotated[int, about("The maximum size of a response, unpacked.", 1_000_000)] = 16 << 20

    def __post_init__(self) -> None:
        super().__post_init__()
        if any(name.startswith("parent") for name in self.placeholders) and not self.parent:
            raise InvalidOption(
                "parent", "is missing, so {parent} never has a value", remedy="[source.parent] with its url"
            )
        check_layouts(self.formats)
        check_encoding_label(self.encoding)
        if self.timezone is not None:
            try:
                load_zone(self.timezone)
            except Permanent:
                raise InvalidOption("timezone", "is not a time zone", allowed=ZONE_FORMS) from None
        if self.timeout <= 0:
            raise InvalidOption("timeout", "is not positive", allowed="seconds, more than 0")
        if not 0 < self.max_bytes <= MAX_RESPONSE_BYTES:
            raise InvalidOption("max_bytes", "is out of bounds", allowed=f"bytes, from 1 to {MAX_RESPONSE_BYTES}")

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        if self.auth is not None:
            yield from self.auth.find_ignored(usage)
        for depth, endpoint in enumerate(self.endpoints):
            prefix = f"parent/{depth}/" if isinstance(self.parent, list) else "parent/"
            for problem in self._find_ignored_endpoint_options(endpoint, depth, usage):
                pointer = problem.pointer if endpoint is self else f"/{prefix}{problem.pointer[1:]}"
                yield msgspec.structs.replace(problem, pointer=pointer)

        if self.window is not None and self.all_placeholders.isdisjoint({"since", "until"}):
            yield report_ignored("window", "unless a request has {since} or {until}", "place them in params")
        for name in self.formats.keys() - {usage.field}:
            yield report_ignored(
                "formats",
                f"on {name!r}, which is not the field of a range or cursor",
                "convert the field with types and formats in the transform fields",
            )

    def _find_ignored_endpoint_options(
        self, endpoint: Endpoint, depth: int, usage: PluginUsage
    ) -> Iterator[OptionProblem]:
        """Yield the options of an endpoint that have no effect. `depth`: how many parents it has."""
        if endpoint.has_more and endpoint.next == "":
            yield report_ignored("has_more", 'with next = "", which reads one page', "remove next")
        yield from find_ignored_delays(endpoint.response_actions)

        for field in ("url", "params", "headers", "body", "add_fields"):
            template = getattr(endpoint, field, None)
            yield from find_ignored_formats(field, template)
            for name in find_placeholders(template):
                if field == "add_fields" and name in (*PAGING_PLACEHOLDERS, "token"):
                    yield report_ignored_placeholder(field, name, "it has a value only in a request")
                elif reason := self._explain_placeholder(name, endpoint, depth, usage):
                    yield report_ignored_placeholder(field, name, reason)

    def _explain_placeholder(self, name: str, endpoint: Endpoint, depth: int, usage: PluginUsage) -> str:
        """Explain why a placeholder has no effect; "" if it has one."""
        if name in ("since", "until") and usage.mode == "full":
            return 'it has a value only with mode = "incremental" or "range"'
        if name == "token" and (self.auth is None or self.auth.type == "basic"):
            return "it needs auth with a type that has a token"
        if name.startswith("record"):
            return "it has a value only in the sink http"
        levels_up = len(list(itertools.takewhile(lambda part: part == "parent", name.split("."))))
        if levels_up > depth:
            return "the request has no such parent"
        if name in PAGING_PLACEHOLDERS and endpoint.next == "":
            return 'next = "" reads only one page'
        if name == "offset" and "page" in endpoint.placeholders:
            return "the pages are counted with {page}"
        return ""

    @property
    def endpoints(self) -> list[Endpoint]:
        """All requests in order, the one for the records last."""
        return [*(self.parent if isinstance(self.parent, list) else [self.parent]), self]

    @property
    def local_formats(self) -> list[tuple[str, str]]:
        """The placeholders in all requests that are sent as a time without a zone, each with its format."""
        return list_local_formats([[part.url, part.params, part.headers, part.body] for part in self.endpoints])

    def sends_unformatted(self, placeholder: str) -> bool:
        return any(endpoint.placeholders.get(placeholder, "") is None for endpoint in self.endpoints)

    def sends_unix_time(self, placeholder: str) -> bool:
        return any(endpoint.placeholders.get(placeholder) in ("epoch", "epoch_ms") for endpoint in self.endpoints)

    def sends_local_time(self, placeholder: str) -> bool:
        return any(name == placeholder for name, _ in self.local_formats)

    def sends_instant(self, placeholder: str) -> bool:
        """Check whether the placeholder is used, and only in formats that name the zone, such as `epoch`."""
        has_other_form = self.sends_local_time(placeholder) or self.sends_unformatted(placeholder)
        return placeholder in self.all_placeholders and not has_other_form

    @property
    def all_placeholders(self) -> set[str]:
        """The placeholders in all requests."""
        return {name for endpoint in self.endpoints for name in endpoint.placeholders}


def report_ignored_placeholder(field: str, name: str, reason: str) -> OptionProblem:
    return OptionProblem(
        pointer=f"/{field}",
        message=f"{{{name}}} has no effect here: {reason}",
        remedy="remove it, or write a fixed value",
    )


def find_ignored_delays(rules: list[ResponseRule]) -> Iterator[OptionProblem]:
    """Yield a problem for each rule that has `retry_after`, although it does not repeat the request."""
    for index, rule in enumerate(rules):
        if rule.retry_after is not None and rule.action not in ("wait", "retry"):
            yield report_ignored(f"response_actions/{index}/retry_after", f'with action = "{rule.action}"')


def find_ignored_formats(field: str, template: Any) -> Iterator[OptionProblem]:
    for placeholder in find_unknown_formats(template):
        yield OptionProblem(
            pointer=f"/{field}",
            message=f"the format in {placeholder} is not the format of a time",
            allowed='"epoch", "epoch_ms", or a format of strftime such as "%Y-%m-%d"',
            remedy="correct the format, or leave it out",
        )


def parse_origin(template: str) -> URL | None:
    """Return scheme, host and port of a URL with placeholders; None if a response names them."""
    return None if template.startswith("{parent") else URL("/".join(template.partition("?")[0].split("/", 3)[:3]))


def check_url_template(template: str, *, is_sink: bool = False) -> None:
    """Raise InvalidOption unless the template is a valid HTTP URL. The node fills in `{stream}` only for a sink."""
    if not template.startswith("{parent"):  # otherwise a response of the parent request supplies the whole URL
        check_hosts("url", template)  # first, because `URL` takes minutes to encode a very long host
    try:
        url = parse_origin(template)
    except ValueError:
        url = URL()

    if url is not None and (url.scheme not in ("http", "https") or not url.host or "{" in url.host):
        raise InvalidOption("url", "is not an http or https URL", allowed="http://… or https://…")
    if fault := find_unknown_placeholder(template.replace(STREAM_PLACEHOLDER, "_") if is_sink else template):
        raise InvalidOption("url", fault, remedy="write the value itself; for a literal brace, write %7B or %7D")
    if url is not None and (url.user is not None or url.password is not None):
        raise InvalidOption("url", "contains a user name or password", remedy='use auth = {type = "basic", …}')
