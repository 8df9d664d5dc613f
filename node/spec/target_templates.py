"""Fills `{target.FIELD}` into the options of a source. The values come from a list that nobody has to trust.

Invariant: the task decides what a value is, such as a host, one part of a path or one parameter, and no value becomes
anything else. Each option has a rule for that, and an option without a rule takes no placeholder. The result is an
ordinary source, in which nothing expands a value again.
"""

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any
from urllib.parse import quote

from collect_node._data.exact_json import to_text
from collect_node._plugin.hosts import InvalidHost, has_parent_segment, parse_hosts
from collect_node.schema.spec import PluginTable
from plugins.catalog.traits import get_traits
from plugins.shared.options.decoding import list_routed_hosts
from plugins.shared.options.texts import ValuePath, walk_texts
from plugins.shared.tables.names import ALL_SCHEMAS, INTERNAL_PREFIX

Scalar = str | int | float | bool
MARK = "{target."
PLACEHOLDER = re.compile(r"\{target\.([^{}:'\"]+)\}")
PLACES = (
    "url", "urls", "path", "table", "schema", "collection", "query", "filter", "params", "body", "headers", "config",
    "add_fields",
)  # fmt: skip
SAMPLE = "sample0"
"""The value that is filled into each `{target.FIELD}` while a task is checked."""

_MISSPELLED = re.compile(r"\{\s*target\s*\.")
_URL = re.compile(r"(?P<scheme>[\w+.-]+://)(?P<user>[^/?#]*@)?(?P<servers>[^/?#]*)(?P<rest>.*)", re.DOTALL)
_SERVER = re.compile(r"(?P<host>\[.*\]|[^:]*)(?P<port>.*)", re.DOTALL)
_DRIVER_OPTION = re.compile(r"(?:^|[&;])(?!authSource=)[^&;]*\{target\.")
_COMPARISONS = frozenset(
    {"$and", "$or", "$nor", "$eq", "$ne", "$gt", "$gte", "$lt", "$lte", "$in", "$nin", "$elemMatch", "$oid", "$date"}
)
"""The operators of MongoDB below which a text is only a value, and not a field, a pattern or code."""

_Form = tuple[str, str]
"""A regular expression for a valid value, and its description for error messages."""
_NAME: _Form = r"[A-Za-z0-9_.-]{1,63}", "a name of letters, digits and _ . -"
_LABELS: _Form = r"[\w.-]+", "a part of a host name"
_HOST: _Form = r"[\w.-]+|\[[0-9a-fA-F:.]+\]", "a host"
_HOST_AND_PORT: _Form = rf"({_HOST[0]})(:[0-9]+)?", "a host"
_PORT: _Form = r"[0-9]{1,5}", "a port"
_HTTP_URL: _Form = r"(?i:https?)://[^/?#@\s]+([/?#][^\x00-\x1f\x7f]*)?", "an http or https URL without a user"
_SEGMENT: _Form = r"(?![. ]+\Z)[^/\\:*?\[\]{}\x00-\x1f\x7f]+", "the name of one file or folder, without wildcards"
_URL_PART: _Form = r"(?!\.\Z)[^\x00-\x1f\x7f]+", "one part of a URL"
_DATABASE: _Form = r"[^/\\\x00-\x1f\x7f]+", "the name of one database"
_IDENTIFIER: _Form = r"[^*?\[{}\x00-\x1f\x7f]+", "one name, without wildcards"
_UNQUALIFIED: _Form = r"[^.*?\[{}\x00-\x1f\x7f]+", "one name, without dots and wildcards"
_LINE: _Form = r"[^\x00-\x1f\x7f\x85\u2028\u2029]*", "one line of text"
_TEXT: _Form = r"(?s).*", "text"


class TemplateError(ValueError):
    """A placeholder is misplaced, or its value does not fit its place. `path` is the path of the option."""

    def __init__(self, path: ValuePath, reason: str) -> None:
        super().__init__(f"{'.'.join(map(str, ('source', *path)))}: {reason}")
        self.path = path
        self.reason = reason


def list_used_fields(*sources: PluginTable) -> list[str]:
    return sorted({name for _, text in walk_texts(list(sources)) for name in PLACEHOLDER.findall(text)})


def match_names(template: str, names: Iterable[str]) -> Iterator[str]:
    """Yield those of `names` that `template` could become if its `{target.FIELD}` placeholders were filled in."""
    return (name for name in names if fnmatchcase(name, PLACEHOLDER.sub("?*", template)))


def has_variable_host(source: object) -> bool:
    """Check whether the targets choose a host to which this source sends requests. The source may be unchecked."""
    renderer = SourceRenderer(None)
    with contextlib.suppress(TemplateError):
        renderer.render_source(source if isinstance(source, dict) else {})
    return renderer.has_variable_host


def build_sample_source(source: PluginTable) -> PluginTable:
    """Return a stand-in for the source of any target, whose options can be decoded. Raises TemplateError."""
    return SourceRenderer(None).render_source(source)


class SourceRenderer:
    """Fills the `fields` of one target into a source. If `fields` is None, it fills in sample values.

    Attributes:
        has_variable_host: Whether the list of targets has chosen a host that gets requests.
        secrets: Maps each secret that such a host may get to whether the list has chosen its name.

    """

    def __init__(self, fields: Mapping[str, Scalar] | None) -> None:
        self._fields = fields
        self.has_variable_host = False
        self.secrets: dict[str, bool] = {}

    def render_source(self, source: PluginTable) -> PluginTable:
        """Return the source without placeholders. Raises TemplateError."""
        self._source = source
        self._traits = get_traits(source)
        self._has_relative_urls = "connection" in source and "connection_url" not in source
        rendered: PluginTable = self._render_value(source, ())
        query = source.get("query")
        if isinstance(query, str) and MARK in query and rendered.keys() & {"url", "path"}:
            rendered["query"] = self._bind_query(query, rendered)
        return rendered

    def render_endpoint(self, options: PluginTable) -> PluginTable:
        """Return the options of one stream without placeholders. Call `render_source` for its source first."""
        self._has_relative_urls = True
        rendered: PluginTable = self._render_value(options, ())
        return rendered

    def _render_value(self, value: Any, path: ValuePath) -> Any:
        if isinstance(value, list):
            return [self._render_value(item, (*path, index)) for index, item in enumerate(value)]
        if isinstance(value, dict):
            if any(MARK in key for key in value):
                raise TemplateError(path, "a placeholder can be only in a value, not in its name")
            template = value.get("secret")
            if value.keys() == {"secret"} and isinstance(template, str):
                name = self._render_text(template, path, self._render_name)
                is_variable = name != template
                # The keys of `download` go only to its store, whose address takes no placeholder.
                is_for_fixed_store = self._traits.saves_downloads and path[:1] == ("download",)
                if is_variable or not is_for_fixed_store:
                    self.secrets[name] = self.secrets.get(name) or is_variable
                return {"secret": name}
            return {key: self._render_value(item, (*path, key)) for key, item in value.items()}
        if isinstance(value, str) and _MISSPELLED.search(value):  # it matches correct placeholders too
            return self._render_text(value, path, self._choose_rule(path))
        return value

    def _render_text(self, template: str, path: ValuePath, rule: Callable[[str], Any]) -> Any:
        if _MISSPELLED.search(PLACEHOLDER.sub("_", template)):
            raise TemplateError(path, "has an invalid placeholder; write it as {target.FIELD}")
        try:
            return rule(template)
        except ValueError as error:
            raise TemplateError(path, str(error)) from None

    def _choose_rule(self, path: ValuePath) -> Callable[[str], Any]:
        """Return the function that fills in the option at this path. Raises TemplateError if it takes no value."""
        keys = [key for key in path if isinstance(key, str)]
        is_request = self._traits.is_api and keys[0] != "auth"
        rule: Callable[[str], Any]
        match keys[1:] if keys[0] in ("parent", "auth") else keys:
            case ["url" | "urls" | "token_url"]:
                rule = self._render_url
            case ["path"]:
                rule = self._render_path
            case ["table" | "schema" | "collection"]:
                rule = self._render_identifier
            case ["connection"]:
                rule = self._render_name
            case ["query"] if self._traits.has_dialect:
                rule = str  # it is bound when the address, and so the dialect, is known
            case ["headers", name]:
                # A header such as Host tells a proxy where to send the request.
                self.has_variable_host |= bool(list_routed_hosts({name: ""}))
                return lambda template: to_text(self._render_scalar(template, _LINE, is_request=is_request))
            case ["add_fields", *_]:
                return lambda template: self._render_added_value(template, is_request=is_request)
            case ["user" | "client_id"]:
                return lambda template: self._fill(template, _LINE)
            case ["filter", *inner] if unsafe := {key for key in inner if key.startswith("$")} - _COMPARISONS:
                raise TemplateError(path, f"below {min(unsafe)}, a value of the list could change the query; use $eq")
            case ["params" | "body" | "config", *_] | ["filter", _, *_]:
                return lambda template: self._render_scalar(template, _TEXT, is_request=is_request)
            case _:
                places = f"{', '.join(PLACES)}, and the name of a connection or a secret"
                raise TemplateError(path, f"cannot have a value of a target; these can: {places}")
        return rule

    # ---- values

    def _get_value(self, placeholder: str) -> Scalar:
        name = placeholder[len(MARK) : -1]
        if self._fields is not None and name not in self._fields:
            raise ValueError(f"the target has no field {name!r}; add it to the list")
        return SAMPLE if self._fields is None else self._fields[name]

    def _fill(self, template: str, form: _Form, escape: Callable[[str], str] = str) -> str:
        def format_value(match: re.Match[str]) -> str:
            text = to_text(self._get_value(match[0]))
            is_in_path = form in (_SEGMENT, _URL_PART, _NAME)
            if not re.fullmatch(form[0], text) or (is_in_path and has_parent_segment(text)):
                raise ValueError(f"{match[0]} must be {form[1]}, but is {text[:100]!r}; correct the list")
            return escape(text)

        return PLACEHOLDER.sub(format_value, template)

    def _render_scalar(self, template: str, form: _Form, *, is_request: bool) -> Scalar:
        """Fill the placeholders of one value. If the value is a single placeholder, the field keeps its type.

        With `is_request`, braces are escaped, because the source `http` renders the result as a template again.
        """
        if PLACEHOLDER.fullmatch(template):
            value = self._get_value(template)
            if not isinstance(value, str):
                return value

        text = self._fill(template, form)
        if is_request and "{" in text:
            from plugins.http.template import escape_text

            return self._fill(template, form, escape_text)
        return text

    def _render_added_value(self, template: str, *, is_request: bool) -> Scalar | None:
        """Fill the placeholders of a value in `add_fields`. Returns None if the target lacks one of their fields."""
        if self._fields is not None and not self._fields.keys() >= set(PLACEHOLDER.findall(template)):
            return None
        return self._render_scalar(template, _TEXT, is_request=is_request)

    def _bind_query(self, query: str, rendered: PluginTable) -> str:
        from plugins.sql.connection import SqlOptions
        from plugins.sql.parameters import bind_query

        address: dict[str, Any] = {name: str(rendered[name]) for name in ("url", "path", "engine") if name in rendered}
        try:
            return bind_query(query, SqlOptions(**address).dialect.schemes[0], PLACEHOLDER, self._get_value)
        except ValueError as error:
            raise TemplateError(("query",), str(error)) from None

    # ---- names

    def _render_name(self, template: str) -> str:
        if template.startswith(MARK):
            raise ValueError(f'would let the list choose any name; add a prefix, such as "shop_{template}"')
        return self._fill(template, _NAME)

    def _render_identifier(self, template: str) -> str:
        is_quoted_whole = self._traits.has_dialect and self._source.get("schema") != ALL_SCHEMAS
        name = self._fill(template, _IDENTIFIER if is_quoted_whole else _UNQUALIFIED)
        if name.lower().startswith(INTERNAL_PREFIX):
            raise ValueError(f"{name[:100]!r} is reserved for the state of sinks; correct the list")
        return name

    # ---- addresses

    def _render_path(self, template: str) -> str:
        if template.lower().startswith(("http://", "https://")):
            return self._render_url(template)
        if url := _URL.fullmatch(template):
            return self._render_authority(url) + self._fill(url["rest"], _SEGMENT)
        if MARK in template.partition("/")[0].rpartition(":")[0]:
            raise ValueError("the list cannot choose a root or a scheme; write it in the task")
        return self._fill(template, _SEGMENT)

    def _render_url(self, template: str) -> str:
        if self._has_relative_urls:
            return self._render_resource(template)
        if listed_url := self._find_url_below_connection(template):
            return listed_url
        if start := PLACEHOLDER.match(template):
            return self._render_whole_url(start[0], template[start.end() :])

        if (url := _URL.fullmatch(template)) is None:
            return self._render_resource(template) if template.startswith("{parent") else self._render_path(template)
        if url["scheme"].lower().startswith("http"):
            return self._render_authority(url) + self._render_resource(url["rest"])

        if _DRIVER_OPTION.search(url["rest"].partition("?")[2]):
            raise ValueError("the list cannot set an option of the driver; write it in the task")
        form = _DATABASE if self._traits.has_dialect else _NAME  # other drivers parse a name again after decoding it
        return self._render_authority(url) + self._fill(url["rest"], form, _encode_url_part)

    def _find_url_below_connection(self, template: str) -> str:
        """Return the URL that the list gives in place of a path, if it lies below the source's connection; else "".

        Any other URL is an argument, as for a web archive, and is escaped like every value.
        """
        base = str(self._source.get("connection_url", "")).partition("#")[0].rstrip("/") + "/"
        placeholder = template.removeprefix(base)
        has_api_connection = self._traits.is_api and base.startswith("http")
        is_whole_path = PLACEHOLDER.fullmatch(placeholder) is not None
        if not (has_api_connection and is_whole_path and to_text(self._get_value(placeholder)).startswith(base)):
            return ""

        url = self._fill(placeholder, _HTTP_URL)
        if has_parent_segment(re.split("[?#]", url)[0]):
            raise ValueError(
                f"{placeholder} must not have the segment .., which leaves the connection; correct the list"
            )
        return _escape_braces(url)

    def _render_resource(self, template: str) -> str:
        path, mark, query = template.partition("?")
        return self._fill(path, _URL_PART, _encode_url_part) + mark + self._fill(query, _TEXT, _encode_url_part)

    def _render_whole_url(self, placeholder: str, rest: str) -> str:
        if not (self._traits.is_api or self._traits.reads_web) or rest[:1] not in ("", "/", "?"):
            raise ValueError(
                "only an HTTP URL can come from the list as a whole; "
                "write the other parts in the task, as in postgresql://reader@{target.host}/{target.db}"
            )

        self.has_variable_host = True
        url = f"https://{SAMPLE}" if self._fields is None else self._fill(placeholder, _HTTP_URL)
        _require_host(url)
        if rest and re.search("[?#]", url):
            raise ValueError(f"{placeholder} must not have ? or #, because {rest[:100]} follows it; correct the list")
        url = _escape_braces(url)
        return (url.rstrip("/") if rest.startswith("/") else url) + self._render_resource(rest)

    def _render_authority(self, url: re.Match[str]) -> str:
        user = self._fill(url["user"] or "", _NAME if self._traits.has_foreign_driver else _URL_PART, _encode_url_part)
        servers = [self._render_server(url["scheme"], server) for server in url["servers"].split(",")]
        return url["scheme"] + user + ",".join(servers)

    def _render_server(self, scheme: str, template: str) -> str:
        parts = _SERVER.fullmatch(template)
        if parts is None or MARK not in template:
            return template
        if self._traits.has_foreign_driver:
            raise ValueError(
                'no network rule confines this driver; use connection = "shop-{target.id}" for each server'
            )

        host, port = parts.groups()
        self.has_variable_host |= MARK in host
        if self._fields is None:
            return (SAMPLE if MARK in host else host) + PLACEHOLDER.sub("1", port)
        whole = _HOST if port else _HOST_AND_PORT
        server = self._fill(host, whole if PLACEHOLDER.fullmatch(host) else _LABELS) + self._fill(port, _PORT)
        _require_host(scheme + server)
        return server


def _escape_braces(url: str) -> str:
    """Keep the source `http` from taking a listed URL for a template."""
    return url.replace("{", "%7B").replace("}", "%7D")


def _encode_url_part(text: str) -> str:
    return quote(text, safe="")


def _require_host(url: str) -> None:
    try:
        parse_hosts(url)
    except InvalidHost as error:
        raise ValueError(f"{error}; correct the list") from None
