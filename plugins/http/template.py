"""Renders request templates: `{cursor}` in a parameter, `{since:%Y-%m-%d}` in a URL, `{page}` in a JSON body.

A placeholder is one of PLACEHOLDER_NAMES, with an optional format after a colon. Other text in braces stays as it is,
because bodies contain braces of their own, for example in GraphQL. If a placeholder has no value, the whole text has no
value, and the parameter, header or field of the body that holds it is left out.

The format of `{page}`, `{offset}` and `{cursor}` is their first value, as in `{cursor:*}`. All other formats are those
of times.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from typing import Any
from urllib.parse import quote

from collect_node._data import ordering
from collect_node._data.exact_json import to_text
from collect_node._data.times import EPOCH
from collect_node.plugin import Permanent
from plugins.http.time_zone import ApiZone
from plugins.http.urls import SAFE_IN_SEGMENT
from plugins.shared.options.decoding import find_nearest_name
from plugins.shared.records.formats import EPOCHS, compile_layout

PLACEHOLDER_NAMES = ("cursor", "now", "offset", "page", "parent", "record", "records", "since", "token", "until")
PAGING_PLACEHOLDERS = ("page", "offset", "cursor")
TemplateValues = Mapping[str, Any]
"""Placeholder -> value. None: it has no value in this request."""
TIME_ZONE = "time zone"
"""The key in `TemplateValues` for the `ApiZone` in which times are formatted. Without it they are in UTC."""
OWN_FORMAT = "own format"
"""The key in `TemplateValues` for the format of a `{since}` or `{until}` that has none."""

_PLACEHOLDER = re.compile(
    r"\{((?:parent|record)(?:\.[^{}:]+)?|cursor|now|offset|page|records|since|token|until|utf8\.(?:[0-9a-f]{2})*)"
    r"(?::([^{}]+))?\}"
)
_LOOKS_LIKE_PLACEHOLDER = re.compile(r"\{([A-Za-z_][\w.]*)(?::[^{}]*)?\}")
_UTC_FORMAT = re.compile(r"^epoch|Z|UTC|GMT|%s|\+00:?00")
_URL_PLACEHOLDER = re.compile(r"(=\w*\{[\w\s,]*\{[^&]*)|\{[^{}]*\}")
"""The group is a parameter with braces of its own, such as a GraphQL query."""


def find_placeholders(template: Any) -> dict[str, str | None]:
    """Return the placeholders in a text, or in all texts of a JSON value, with their formats."""
    return {match[1]: match[2] for text in _list_braced_texts(template) for match in _PLACEHOLDER.finditer(text)}


def _list_braced_texts(template: Any) -> list[str]:
    """List the texts of a JSON value that may hold a placeholder. Most requests have none."""
    values = template if isinstance(template, list) else [template]
    if isinstance(template, dict):
        values = list(template.values())

    texts = []
    for value in values:
        if isinstance(value, str):
            if "{" in value:
                texts.append(value)
        elif value and isinstance(value, (dict, list)):
            texts += _list_braced_texts(value)
    return texts


def escape_text(text: str) -> str:
    """Return a placeholder that stands for this text, so that no part of the text is taken for another one."""
    return f"{{utf8.{text.encode().hex()}}}"


def is_time_format(form: str) -> bool:
    """Check for a time format. A percent sign before a digit, as in the cursor `abc%3D`, is not a directive."""
    return form in ("epoch", "epoch_ms") or re.search(r"%\D", form) is not None


def list_local_formats(template: Any) -> list[tuple[str, str]]:
    """List the placeholders whose format writes a time without naming its zone, each with that format."""
    return [
        (name, form)
        for text in _list_braced_texts(template)
        for name, form in _PLACEHOLDER.findall(text)
        if is_time_format(form) and not _UTC_FORMAT.search(form) and "%z" not in form
    ]


def has_hour(form: str) -> bool:
    """Check whether a time format includes the time of day, rather than only a date."""
    return re.search(r"%-?[HIklTRXcr]", form) is not None


def find_unknown_formats(template: Any) -> Iterator[str]:
    """Yield the placeholders whose format is neither a first value nor the format of a time."""
    for match in (match for text in _list_braced_texts(template) for match in _PLACEHOLDER.finditer(text)):
        if match[2] and match[1] not in PAGING_PLACEHOLDERS and not is_time_format(match[2]):
            yield match[0]


def find_misspelling(template: Any) -> str | None:
    """Describe a text that looks like a placeholder but is not one, or return None if there is no such text."""
    for text in _list_braced_texts(template):
        match = _LOOKS_LIKE_PLACEHOLDER.fullmatch(text)
        if match and not _PLACEHOLDER.fullmatch(text):
            if match[1] == "due":
                return f"{text} is not a placeholder; did you mean {{due:%Y-%m-%d}}?"
            near = find_nearest_name(match[1], PLACEHOLDER_NAMES)
            return f"{text} is not a placeholder" + (f"; did you mean {{{near}}}?" if near else "")
    return None


def find_unknown_placeholder(url: str) -> str | None:
    """Describe a text in a URL that looks like a placeholder but is not one. Returns None if there is none."""
    if "{" not in url:
        return None
    parts = [match[0] for match in _URL_PLACEHOLDER.finditer(url) if not match[1]]
    return find_misspelling(parts)


def render_template(template: Any, values: TemplateValues) -> Any:
    """Return the JSON value with all placeholders replaced, or None if one has no value.

    A text that is one placeholder becomes the value itself, so numbers stay numbers. Entries without a value are left
    out of lists and tables.
    """
    if isinstance(template, str):
        if "{" not in template:
            return template
        whole = _PLACEHOLDER.fullmatch(template)
        return _format_value(whole, values) if whole else _render_text(template, values, str)

    # A null that the template itself contains is kept.
    if isinstance(template, dict):
        entries = ((key, old, render_template(old, values)) for key, old in template.items())
        return {key: new for key, old, new in entries if new is not None or old is None}
    if isinstance(template, list):
        items = ((old, render_template(old, values)) for old in template)
        return [new for old, new in items if new is not None or old is None]
    return template


def render_url(template: str, values: TemplateValues) -> str:
    """Render a URL. Values are escaped, except one at the very start, which is the URL of another resource."""
    if "{" not in template:
        return template
    template = _omit_unset_params(template, values)
    start = _PLACEHOLDER.match(template)
    first = "" if start is None else to_text(_format_value(start, values))
    rest = _render_text(template[start.end() if start else 0 :], values, lambda text: quote(text, SAFE_IN_SEGMENT))

    lacks_start = start is not None and not first
    if rest is None or lacks_start:
        lacking = next(name for name in find_placeholders(template) if values.get(name) is None)
        remedy = "set incremental.start" if lacking == "since" else "leave it out, or move it to params"
        raise Permanent(f"url: {{{lacking}}} has no value in this request; {remedy}", code="url")
    return first + rest


def _omit_unset_params(url: str, values: TemplateValues) -> str:
    """Leave out a parameter such as `since={since}` while it has no value. A longer text may hold other filters too."""

    def is_unset(parameter: str) -> bool:
        match = _PLACEHOLDER.fullmatch(parameter.partition("=")[2])
        return match is not None and match[1] in ("since", "until", "cursor") and _format_value(match, values) is None

    address, _, query = url.partition("?")
    if not query:
        return url
    kept = [parameter for parameter in query.split("&") if not is_unset(parameter)]
    return f"{address}?{'&'.join(kept)}" if kept else address


def render_params(template: Mapping[str, Any], values: TemplateValues) -> list[tuple[str, str]]:
    """Render the parameters of a query as names and values. A list repeats its parameter."""
    params = []
    for name, value in render_template(template, values).items():
        items = value if isinstance(value, list) else [value]
        params += [(name, to_text(item)) for item in items]
    return params


def _render_text(template: str, values: TemplateValues, escape: Callable[[str], str]) -> str | None:
    parts = []
    offset = 0
    for match in _PLACEHOLDER.finditer(template):
        if (value := _format_value(match, values)) is None:
            return None
        parts += [template[offset : match.start()], escape(to_text(value))]
        offset = match.end()
    return "".join([*parts, template[offset:]])


def _format_value(match: re.Match[str], values: TemplateValues) -> Any:
    """Return the value of one placeholder in its format, or None if it has no value."""
    name, form = match.groups()
    if name.startswith("utf8."):  # see `escape_text`
        return bytes.fromhex(name.removeprefix("utf8.")).decode(errors="replace")

    value = values.get(name)
    if form is None and name in ("since", "until") and ordering.get_domain(value) == ordering.INSTANT:
        form = values.get(OWN_FORMAT) or None
    if name == "cursor" and form is not None and not is_time_format(form):
        first = int(form) if re.fullmatch(r"0|-?[1-9][0-9]{0,17}", form) else form
        return first if value is None else value
    if value is None or form is None or name in ("page", "offset"):  # there the format is the first number
        return value
    return _format_time(value, form, values.get(TIME_ZONE) or ApiZone(None), placeholder=match[0])


def _format_time(value: Any, form: str, zone: ApiZone, *, placeholder: str) -> int | str:
    is_in_utc = _UTC_FORMAT.search(form) is not None
    key = ordering.to_sort_key(zone.to_instant(value) if is_in_utc else value)
    if key is not None and key[0] == ordering.NUMBER:  # seconds or milliseconds since 1970
        key = next(filter(None, (compile_layout(unit).read(value) for unit in EPOCHS)), None)
    if key is None or key[0] != ordering.INSTANT:
        raise Permanent(f"{placeholder}: {value!r} is not a time; leave out the format", code="format")

    nanoseconds: int = key[1]
    if form in EPOCHS:
        return nanoseconds // EPOCHS[form]

    moment = EPOCH + timedelta(microseconds=nanoseconds // 1000)
    if is_in_utc:
        return moment.strftime(form)
    is_unix_time = ordering.get_domain(value) == ordering.NUMBER
    return (zone.to_datetime(moment.isoformat() if is_unix_time else value) or moment).strftime(form)
