"""Turns the rows of a list into targets, and a task with `[targets]` into the ordinary task of one target."""

import hashlib
import itertools
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from typing import Any, TypeGuard
from urllib.parse import unquote, urlsplit

import msgspec
from msgspec.structs import replace

from collect_node._data.exact_json import to_text
from collect_node._plugin.remedies import Phrase, SetOption
from collect_node.plugin import InvalidOption, Permanent, Source
from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.spec import Expectations, PluginTable, TaskSpec
from node.spec.connections import bind_table, extract_options, find_foreign_recipient
from node.spec.credentials import has_url_password, list_url_credentials
from node.spec.problems import suggest_closest_word
from node.spec.stream_sources import build_stream_source, has_endpoints, list_endpoint_names, list_stream_options
from node.spec.target_templates import MARK, Scalar, SourceRenderer, TemplateError, list_used_fields
from plugins.shared.options.decoding import OptionErrors, decode_options
from state.facts import TargetTotals

DEFAULT_KEY = "id"
LINE_FIELD = "line"
"""The only field of a list that is a text file. Its value is also the `id` and the `url` of the target."""
FAILED_MARK = "_failed_target"
"""The field by which a dead letter says that it is an entry of the list, and not a row. It has the target's id."""
MAX_TARGETS = 1_000_000
MAX_LOGS = 64
"""The most targets whose changes one task follows. Each keeps connections open, and may have a replication slot."""
MAX_ID_LENGTH = 255
MAX_VALUE_LENGTH = 4096
MAX_LIST_LENGTH = 100_000_000
"""The most characters in the used fields of all targets together. A job holds the list in memory."""
FAILED_TARGETS_FILE = "failed-targets.jsonl"
"""The name of the list into which `collect copy` writes the targets that have failed."""
ROW_LABEL = re.compile(r"\(row [0-9]+\)")
"""Matches the label, such as "(row 7)", of a target whose entry in the list has no valid id. It never yields rows."""
_ID = re.compile(rf"(?!{ROW_LABEL.pattern}\Z)[^\x00-\x1f\x7f-\x9f]{{1,{MAX_ID_LENGTH}}}")
_UNSTORABLE = re.compile(r"[\x00\ud800-\udfff]")
PAGE_END_FIELD = "_page_end"
"""The field of a target that is a page of an API, with its `InternalContext.page_end`. A failed entry keeps it."""
VERSION_FIELD = "_version"
"""The field of a target with a digest of the value that `targets.version` names."""
SHARE = re.compile(r"([0-9]{1,2}(?:\.[0-9]{1,6})?|100) ?%")
"""Matches `targets.max_failed` if that is a text."""
_PAGE_END = re.compile(r"\S{1,40}=[0-9]{0,7}")


class Target(msgspec.Struct, frozen=True, array_like=True):
    """One entry of a list of targets.

    Attributes:
        fields: The fields of the entry that the task uses.
        error: Why the entry is invalid; empty if it is valid.

    """

    id: str
    fields: dict[str, Scalar] = {}
    error: str = ""


class ListBuilder:
    """Builds the targets of a list from its rows, one row at a time. An invalid row becomes a target that fails."""

    def __init__(self, spec: TaskSpec) -> None:
        assert spec.targets is not None
        self._key = spec.targets.key
        self._public_params = {name.lower() for name in spec.targets.public_params}
        self._has_ids = False
        self._has_respelled_ids = False
        self._column_below_title = ""
        self._version = spec.targets.version
        self._has_version = False
        self._last_fields: Iterable[str] = ()

        sources = [spec.source, *list_stream_options(spec)]
        self._used = list_used_fields(*sources)
        self._required = list_used_fields(*(source | {"add_fields": {}} for source in sources))
        self._targets: dict[str, Target] = {}
        self._errors: list[Target] = []
        self._rows = 0
        self._length = 0

    def add_row(self, row: Mapping[str, Any]) -> None:
        """Add a row of the list as a target. Raises Permanent if the list is too long."""
        if all(value is None or not str(value).strip() for value in row.values()):  # a blank line
            self._rows += 1
            return
        if row.keys() == {LINE_FIELD}:
            row = dict.fromkeys((DEFAULT_KEY, "url", LINE_FIELD), str(row[LINE_FIELD]).strip())
        elif len(row) == 1 and not (row := self._skip_title(row)):
            self._rows += 1
            return

        try:
            row, key = self._match_columns(row)
            name = _shorten_id(to_text(self._read_field(row, key)))
            if not _ID.fullmatch(name):
                raise ValueError(f"its {key!r} must be one line of text")
        except ValueError as error:
            self.add_invalid_row(str(error))
            return

        # A field that is only added to the rows may be empty. It is then left out, and they get a null.
        present = (field for field in self._used if field in self._required or row.get(field, "") is not None)
        try:
            target = Target(name, {field: self._read_field(row, field) for field in present})
            if _PAGE_END.fullmatch(str(row.get(PAGE_END_FIELD))):
                target.fields[PAGE_END_FIELD] = row[PAGE_END_FIELD]
            if self._version:
                self._add_version(target, row, self._version)
        except ValueError as error:
            target = Target(name, error=str(error))
        if self._targets.setdefault(name, target) != target:
            self._targets[name] = Target(name, error="the list has it twice, with different values; remove one")
        self._count_row(target)

    def _skip_title(self, row: Mapping[str, Any]) -> Mapping[str, Any]:
        """Name the only column of a list by its true header; the row of that header becomes empty.

        A reader cannot tell the title of one column from its header, but the fields that the task needs can.
        """
        ((name, value),) = row.items()
        if self._column_below_title:
            return {self._column_below_title: value}
        if self._targets:
            return row
        wanted = {field.casefold() for field in (self._key, *self._required)}
        if name.strip().casefold() in wanted or str(value).strip().casefold() not in wanted:
            return row
        self._column_below_title = str(value)
        self._errors.clear()  # they were further lines of the title
        return {}

    def _add_version(self, target: Target, row: Mapping[str, Any], field: str) -> None:
        """An item that is listed twice with different versions has changed between two pages. It gets a third one."""
        *path, name = [field] if field in row else field.split(".")
        parent = _find_value(row, path)
        if isinstance(parent, Mapping):
            self._has_version |= name in parent
        self._last_fields = row.keys()

        version = _hash_version(_find_value(parent, [name]))
        twin = self._targets.get(target.id)
        if twin and not twin.error and twin.fields[VERSION_FIELD] != version:
            version = twin.fields[VERSION_FIELD] = _hash_version(sorted([str(twin.fields[VERSION_FIELD]), version]))
        target.fields[VERSION_FIELD] = version

    def _match_columns(self, row: Mapping[str, Any]) -> tuple[Mapping[str, Any], str]:
        """Return the row with its fields spelled as in the task, and the name of its key. Raises ValueError.

        A row that has all fields in their exact spelling keeps the key that this spelling gives. So `ID` does not
        replace `url` as the key of a list whose targets already have rows and cursors under their URLs.
        """
        self._has_ids |= DEFAULT_KEY in row
        key = self._choose_key(row, has_ids=self._has_ids)
        if not all(_has_field(row, name) for name in (key, *self._used)):
            row = _respell_fields(row, [self._key, *self._used])
            self._has_respelled_ids |= DEFAULT_KEY in row
            key = self._choose_key(row, has_ids=self._has_ids or self._has_respelled_ids)
            if key == DEFAULT_KEY and not (self._has_ids or self._has_respelled_ids):
                row = _respell_fields(row, ["url"])
                key = self._choose_key(row, has_ids=False)
        return _respell_fields(row, [self._version]) if self._version else row, key

    def _choose_key(self, row: Mapping[str, Any], *, has_ids: bool) -> str:
        # In a list with ids, a row without one is a mistake, and its other field could equal the id of another row.
        if self._key != DEFAULT_KEY or has_ids:
            return self._key
        if len(self._required) == 1 and self._required[0] in row:
            return self._required[0]
        return "url" if "url" in row else DEFAULT_KEY

    def _read_field(self, row: Mapping[str, Any], name: str) -> Scalar:
        """Return a field that has no credential. Raises ValueError, which never repeats one."""
        value = _read_scalar(row, name)
        if has_url_password(value):
            raise ValueError(
                f"its field {name!r} is a URL with a credential; remove that, and name a secret in the task"
            )
        for parameter in list_url_credentials(value):
            if parameter.lower() not in self._public_params:
                redacted = f"{str(value).partition('?')[0][:200]}?{parameter}=***"
                raise ValueError(
                    f"its field {name!r} is a URL with a credential, {redacted}; "
                    f"remove that, and name a secret in the task. If {parameter} is no credential, "
                    f"{SetOption('targets.public_params', [parameter])}"
                )
        return value

    def add_invalid_row(self, reason: str) -> None:
        self._errors.append(Target(f"(row {self._rows + 1})", error=reason))
        self._count_row(self._errors[-1])

    def _count_row(self, target: Target) -> None:
        self._rows += 1
        self._length += len(msgspec.json.encode(target))
        if self._rows > MAX_TARGETS or self._length > MAX_LIST_LENGTH:
            limit = f"{MAX_TARGETS:,} rows or {MAX_LIST_LENGTH // 10**6} MB"
            raise Permanent(f"the list of targets has more than {limit}; split it among tasks", code="targets")

    def list_targets(self) -> list[Target]:
        return [*self._targets.values(), *self._errors]

    def finish_list(self) -> list[Target]:
        """Return all targets, including invalid ones. Raises Permanent if there are some, but none is valid."""
        targets = self.list_targets()
        if targets and all(target.error for target in targets):
            first = targets[0]
            raise Permanent(f"the list has no valid target; {first.id}: {first.error}", code="targets")
        if targets and self._version and not self._has_version:
            remedy = suggest_closest_word(self._version, self._last_fields, "name the field that changes with an item")
            problem = f"no row of the list has the field {self._version!r}, which targets.version names"
            raise Permanent(problem, remedy=remedy, code="targets")
        return targets


def build_targets(spec: TaskSpec, rows: Iterable[Mapping[str, Any]]) -> list[Target]:
    """Return the targets of a whole list. Raises Permanent as `ListBuilder` does."""
    builder = ListBuilder(spec)
    for row in rows:
        builder.add_row(row)
    return builder.finish_list()


def _shorten_id(name: str) -> str:
    """Return an id that fits into the key of a table. A long URL gets a digest in the place of its end."""
    if len(name) <= MAX_ID_LENGTH:
        return name
    digest = hashlib.blake2b(name.encode(), digest_size=12).hexdigest()
    return f"{name[: MAX_ID_LENGTH - len(digest) - 1]}#{digest}"


def _hash_version(value: Any) -> str:
    return hashlib.blake2b(msgspec.json.encode(value, enc_hook=str, order="deterministic"), digest_size=8).hexdigest()


def _find_value(value: Any, path: Iterable[str]) -> Any:
    for key in path:
        value = value.get(key) if isinstance(value, Mapping) else None
    return value


def _has_field(row: Mapping[str, Any], name: str) -> bool:
    """Check whether a row has a field in this exact spelling, even if it is empty. It may be nested."""
    if name in row:
        return True
    *path, last = name.split(".")
    parent = _find_value(row, path)
    return isinstance(parent, Mapping) and last in parent


def _respell_fields(row: Mapping[str, Any], names: Iterable[str]) -> Mapping[str, Any]:
    """Add to a row each of the fields that it has only in another case, or with spaces around the name.

    Raises ValueError if several columns match one name.
    """
    added = {}
    for name in names:
        if _has_field(row, name):
            continue
        matches = _find_spellings(row, [name]) or _find_spellings(row, name.split("."))
        if len(matches) > 1:
            raise ValueError(f"the columns {' and '.join(map(repr, matches))} both match {name!r}; rename one")
        if matches:
            (added[name],) = matches.values()
    return {**row, **added} if added else row


def _find_spellings(parent: Any, path: Sequence[str]) -> dict[str, Any]:
    """Return the values at a path by the spelling of that path, without regard to case and surrounding spaces."""
    if not isinstance(parent, Mapping):
        return {}
    wanted = path[0].strip().casefold()
    matches = {name: value for name, value in parent.items() if name.strip().casefold() == wanted}
    if len(path) == 1:
        return matches
    return {
        f"{name}.{inner}": value
        for name, child in matches.items()
        for inner, value in _find_spellings(child, path[1:]).items()
    }


def _read_scalar(row: Mapping[str, Any], name: str) -> Scalar:
    """Return a field, which may be nested, as in `db.host`. Raises ValueError, which never repeats the value."""
    value = row[name] if name in row else _find_value(row, name.split("."))
    if value is None:
        remedy = suggest_closest_word(name, row.keys() - {name}, "add it to the list")
        raise ValueError(f"it has no value in the field {name!r}; {remedy}")

    if isinstance(value, Decimal) or (isinstance(value, int) and value.bit_length() > 63):
        value = str(value)
    elif isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
        value = int(value)  # one fraction in a column must not change the other ids

    if not isinstance(value, Scalar) or (isinstance(value, float) and not math.isfinite(value)):
        raise ValueError(f"its field {name!r} must be one text or number; correct the list")
    if isinstance(value, str) and (len(value) > MAX_VALUE_LENGTH or _UNSTORABLE.search(value)):
        raise ValueError(f"its field {name!r} must be Unicode without NUL, of up to {MAX_VALUE_LENGTH} characters")
    return value


def build_list_entry(spec: TaskSpec, target: Target) -> dict[str, Scalar | None]:
    """Return the row of a list that gives this target again."""
    assert spec.targets is not None
    used = dict.fromkeys(list_used_fields(spec.source, *list_stream_options(spec)))
    fields = {name: value for name, value in target.fields.items() if name != VERSION_FIELD}
    return {spec.targets.key: target.id} | used | fields


def exceeds_max_failed(spec: TaskSpec, totals: TargetTotals | None) -> bool:
    """Check whether more targets have failed or never run than the task tolerates, even if a run has left them out."""
    if totals is None:
        return False
    limit = spec.targets.max_failed if spec.targets and totals.succeeded else 0
    if isinstance(limit, str):
        return 100 * totals.lacking > Decimal(limit.rstrip(" %")) * totals.listed
    return totals.lacking > limit


def build_failed_entry(spec: TaskSpec, target: Target) -> dict[str, Scalar | None]:
    """Return the record of the dead letter for a target that has failed."""
    return build_list_entry(spec, target) | {FAILED_MARK: target.id}


def is_failed_entry(record: object) -> TypeGuard[dict[str, Any]]:
    """Check whether the record of a dead letter is a failed target, as opposed to a rejected row."""
    return isinstance(record, dict) and FAILED_MARK in record


def parse_failed_entry(spec: TaskSpec, record: Mapping[str, Any]) -> Target:
    """Return the target of a dead letter. A user may have edited it, so it is checked as a row of the list is."""
    builder = ListBuilder(spec)
    builder.add_row(record)
    return builder.list_targets()[0]


def format_shard_key(number: int, targets: int) -> str:
    """Return "NUMBER-TARGETS", the key of a shard in a task with `targets.one_result`.

    The key says how many targets the shard has, because the job that publishes the result knows only the keys.
    """
    return f"{number}-{targets}"


def count_shard_targets(keys: Iterable[str]) -> int:
    return sum(int(key.rpartition("-")[2]) for key in keys)


def get_list_source(task: Mapping[str, Any]) -> PluginTable:
    """Return the source of the list in a task file that has not been checked; empty if it has none."""
    section = task.get("targets")
    source = section.get("source") if isinstance(section, dict) else None
    return source if isinstance(source, dict) else {}


def require_few_logs(targets: list[Target]) -> None:
    """Raise Permanent if there are more than `MAX_LOGS` targets. Call it for a source that `captures_changes`."""
    if len(targets) > MAX_LOGS:
        problem = f"the list has {len(targets):,} targets, but a task follows the changes of at most {MAX_LOGS}"
        raise Permanent(problem, remedy="shorten it, or copy incrementally by a column", code="targets")


def build_list_spec(spec: TaskSpec) -> TaskSpec:
    """Return a task that reads the list, with the rights of this one. It has no sink."""
    assert spec.targets is not None
    assert spec.targets.source is not None
    expect = Expectations(dismiss=spec.expect.dismiss)
    return TaskSpec(
        source=spec.targets.source, sink=[], name=spec.name, tenant=spec.tenant, isolated=spec.isolated, expect=expect
    )


def render_task(
    spec: TaskSpec,
    target: Target,
    plugin: type[Source],
    *,
    find_connection: Callable[[str], ConnectionInfo],
    find_hosts: Callable[[str], Sequence[str] | None],
) -> TaskSpec:
    """Return the ordinary task that collects one target. Raises Permanent (code "target").

    Its job checks roots, networks, the tenant's grants and the hosts of secrets, as the job of any task does.

    Args:
        spec: The task with `[targets]`.
        target: An entry of its list.
        plugin: The class of its source.
        find_connection: Returns the tenant's connection with this name.
        find_hosts: Returns the hosts to which a secret is bound; None if it may go to all.

    """
    if target.error:
        raise Permanent(target.error, code="target")

    renderer = SourceRenderer(target.fields)
    template = spec.source
    try:
        if has_variable_connection(template):
            name = renderer.render_source({"connection": template["connection"]})["connection"]
            template = bind_table(template, find_connection(name), plugin)
        rendered = _render_sources(replace(spec, source=template, targets=None), renderer, plugin)
    except (TemplateError, InvalidOption, OptionErrors) as error:
        raise Permanent(str(error), code="target") from None

    if renderer.has_variable_host:
        for secret, is_variable in renderer.secrets.items():
            if reason := explain_loose_secret(secret, find_hosts(secret), is_variable=is_variable):
                raise Permanent(reason, code="target")
    return rendered


def _render_sources(spec: TaskSpec, renderer: SourceRenderer, plugin: type[Source]) -> TaskSpec:
    """Fill the values of a target into `[source]` and into the options of each endpoint."""
    spec = replace(spec, source=renderer.render_source(spec.source))
    sources = [spec.source]
    if has_endpoints(spec):
        spec.streams = {
            name: replace(rule, source=rule.source and renderer.render_endpoint(rule.source))
            for name, rule in spec.streams.items()
        }
        sources = [build_stream_source(spec, name) for name in list_endpoint_names(spec)]

    if "connection" in spec.source:
        for source in sources:
            _require_own_host(source, plugin)
    return spec


def has_variable_connection(source: PluginTable) -> bool:
    name = source.get("connection")
    return isinstance(name, str) and MARK in name


def _require_own_host(source: PluginTable, plugin: type[Source]) -> None:
    if foreign := find_foreign_recipient(source, plugin, decode_options(plugin.Options, extract_options(source))):
        raise TemplateError((), f"names the host {foreign}, which is not that of its connection")


def name_login_secret(login: Sequence[str | None]) -> str:
    """Name the secret in which `collect copy` keeps the password for a host, port, database and user.

    A part of `login` that is None matches any value.
    """
    return f"PGPASS_{hashlib.blake2b(msgspec.json.encode(login), digest_size=16).hexdigest().upper()}"


def list_login_secrets(source: PluginTable) -> list[str]:
    """Name the secrets that may have the password of a rendered source, the most specific first."""
    url = urlsplit(source.get("url", ""))
    if not url.scheme.startswith("postgres") or "," in url.netloc or source.keys() & {"password", "connection"}:
        return []
    parts = str(url.port or 5432), unquote(url.path[1:]), unquote(url.username or "")
    return list(map(name_login_secret, itertools.product([url.hostname or ""], *((part, None) for part in parts))))


def explain_loose_secret(name: str, hosts: Sequence[str] | None, *, is_variable: bool) -> str:
    """Say why a secret cannot go to a host that a list of targets has chosen, or return "" if it can.

    Args:
        hosts: The hosts to which the secret is bound; None if it is not bound.
        is_variable: Whether the list has also chosen the secret.

    """
    remedy = Phrase("bind-secret", f"store it with `collect secrets set {name} --host HOST`", {"name": name})
    if is_variable and (hosts is None or len(hosts) != 1 or "*" in hosts[0]):
        return (
            f"the list chooses both the host and the secret {name!r}, so it must be bound to exactly one host; {remedy}"
        )
    if hosts is None:
        return f"the list chooses the host, so the secret {name!r} must be bound to the hosts that may get it; {remedy}"
    return ""
