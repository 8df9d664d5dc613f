"""The options, column rules and errors that all table sinks share."""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Literal

from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.types import Field
from collect_node._plugin.context import SITE, PluginContext
from collect_node._plugin.data import Batch
from collect_node._plugin.errors import Permanent, Retryable
from collect_node._plugin.notices import NoticeText, as_warning
from collect_node._plugin.options import InvalidOption, OptionProblem, PluginUsage, about, report_ignored
from collect_node._plugin.outcomes import LOST_VALUES, UNAPPLIED_DELETES
from collect_node._plugin.remedies import Phrase, SetOption

RESERVED_NAME = "the name is reserved, so it was stored as {}"
"""What the user is told after `rename_reserved_field`."""
DELETED_AT = "_deleted_at"
"""The column in which `soft_delete` stores when a row was deleted."""
STREAM_PLACEHOLDER = "{stream}"
"""Stands for the name of the stream in an option."""
OnDelete = Literal["keep", "delete", "soft_delete"]
FoldCase = Callable[[str], str]

TableName = Annotated[
    str,
    about(
        "The table. It is created if it is missing. `{stream}` stands for the name of the source table.",
        "orders",
        "shop_{stream}",
        min_length=1,
    ),
]
ColumnTypes = Annotated[
    dict[str, str],
    about(
        "The [types](../reference/types.md) of new columns. By default they follow the source.",
        {"price": "decimal(10,2)"},
    ),
]
OnDeleteOption = Annotated[
    OnDelete | None,
    about(
        "With `upsert`: what happens to rows that were deleted in the source. By default the mirror of a change stream "
        "deletes them, and other upserts keep them. `soft_delete` writes the time into the column `_deleted_at`. A "
        "full run finds such rows at its end, as does an incremental one between SQL databases and MongoDB.",
        "delete",
    ),
]
HardDeleteOption = Annotated[
    Literal["keep", "delete"] | None,
    about(
        "With `upsert`: `delete` lets a full run remove the rows that the source no longer has. The mirror of a change "
        "stream always deletes them, and cannot `keep` them.",
        "delete",
    ),
]
"""The option `on_delete` of a sink that cannot mark rows as deleted. See `find_unsupported_deletes`."""
ReplaceBy = Annotated[
    str | None,
    about(
        "A run replaces the rows that have one of its own values in this column, and keeps all others. A folder must "
        "have the column in `partition`.",
        "day",
    ),
]
MAX_LISTED_WRITERS = 5
"""Tasks in `SinkHistory.others`. A few are enough, because each was compared with those before it."""


def choose_on_delete(option: OnDelete | None, *, changes: bool) -> OnDelete:
    """Return what an upsert does with deleted rows. `changes`: its source is a change stream, so it is a mirror."""
    return option or ("delete" if changes else "keep")


def check_table_options(table: str, type_names: Mapping[str, str], internal_prefix: str) -> None:
    """Raise InvalidOption for the options `table` and `types`."""
    if table.startswith(internal_prefix) or not table.isprintable():
        raise InvalidOption("table", "is not a valid name", allowed=f"a name without the prefix {internal_prefix}")
    check_type_names(type_names)


def check_type_names(type_names: Mapping[str, str]) -> None:
    """Raise InvalidOption if the option `types` has a word that is not a type."""
    for field, name in type_names.items():
        try:
            types.parse_type(name)
        except ValueError:
            raise InvalidOption("types", f"{field}: {name[:100]!r} is not a type", allowed=types.TYPE_WORDS) from None


def find_ignored_deletes(on_delete: OnDelete | None, usage: PluginUsage) -> Iterator[OptionProblem]:
    """Report an `on_delete` that has no effect."""
    if on_delete not in (None, "keep") and usage.mode != "upsert":
        yield report_ignored("on_delete", 'unless the mode of the sink is "upsert"', "give the sink a key")


def find_unsupported_deletes(on_delete: OnDelete | None, usage: PluginUsage) -> Iterator[OptionProblem]:
    """Like `find_ignored_deletes`, for a sink that cannot mark rows: also report a mirror that would have to."""
    yield from find_ignored_deletes(on_delete, usage)
    if usage.changes and usage.mode == "upsert" and on_delete == "keep":
        yield OptionProblem(
            pointer="/on_delete",
            message="this sink cannot keep deleted rows in a mirror",
            remedy='remove it, or store a history of the changes with mode = "append"',
        )


def build_foreign_rows_error(place: str) -> Permanent:
    """Build the error for a run that would delete the rows of others. `place`: such as "table 'orders'"."""
    return Permanent(
        f"{place} has rows from elsewhere, which this task has not written and would delete; "
        "choose another table, or empty this one and retry",
        code="table-taken",
    )


def build_shared_expiry_error(place: str) -> Permanent:
    """Build the error for `Erasure.spares_shared`. `place`: such as "table 'orders'"."""
    return Permanent(
        f"other jobs have written to {place} too, so no row was deleted; "
        "to let the rows of all of them expire, add shared = true to the retention rule",
        code="table-taken",
    )


class OwnedByTask(Permanent):
    """Another task fills a table or folder. A sink knows only the id of the `owner`; the node shows its name."""

    def __init__(self, place: str, owner: str, *, remedy: str, code: str = "table-taken") -> None:
        super().__init__(f"{place} belongs to task {owner}", remedy=remedy, code=code)
        self.owner = owner


def build_taken_error(place: str, owner: str) -> Permanent:
    """Build the error for a task that needs a table for itself. `place`: such as "table 'orders'"."""
    return OwnedByTask(place, owner, remedy="choose another one, or the write mode append or upsert")


def check_added_values(
    place: str,
    filled: Iterable[str],
    warn: Callable[[NoticeText], None],
    *,
    is_own: bool,
    defaulted: Container[str] = (),
) -> None:
    """Keep a new field of the source from overwriting a column that somebody else has added to the copy and filled.

    A table sink calls it before it first writes a field, in a table that its task has written before. For a site, look
    only at the rows of that site. Store which fields each site has written, so that a replaced or restored site is not
    taken for somebody else.

    Args:
        place: The table as messages name it, such as `"table 'orders'"`.
        filled: The names of the new fields whose columns already have values.
        warn: The function `PluginContext.warn`.
        is_own: Whether the task has written all these rows. If not, an upsert is meant to overwrite their values, so
            there is only a warning. Do not call the function for the first run or for an append in that case.
        defaulted: The names of the columns that have a default in the database. Their values may be nobody's, so they
            cause only a warning.

    Raises:
        Permanent: With the code `"column"`, if `is_own` is true and a column without a default is filled.

    """
    for column in sorted(filled):
        problem = f"{place}: the source now has a column {column}"
        if is_own and column not in defaulted:
            raise Permanent(
                f"{problem}, which would overwrite the values that somebody has stored under that name in the copy; "
                "rename that column there, or set it to NULL",
                code="column",
            )
        warn(
            as_warning(
                f"{problem}, which already has values in the copy, and those of matching rows are overwritten from now "
                "on; if you need the remaining ones, copy them into another column"
            )
        )


def explain_kept_rows(place: str, *, has_active_writer: bool = False) -> str:
    """Word the warning of an upsert that deletes no rows, because its table also has rows from elsewhere.

    Args:
        place: The table as messages name it, such as `"table 'orders'"`.
        has_active_writer: Whether another task has written to the table since the last run of this one. Replacing the
            table is then not offered as a remedy.

    Returns:
        The text for `PluginContext.warn`, including the remedies.

    """
    return str(_describe_unapplied_deletes(place, has_active_writer=has_active_writer))


def report_unapplied_deletes(context: PluginContext, place: str) -> None:
    """Report the gap of a sink that does not carry out deletes, because its table also has rows from elsewhere."""
    context.report(_describe_unapplied_deletes(place))


def report_kept_removals(context: PluginContext, place: str, batch: Batch, *, is_stored: bool) -> None:
    """Report a batch that `removes` rows from a shared table, and is skipped. `is_stored`: the table has such a row."""
    if batch.hits_only_other_rows:  # they are meant to stay
        return
    if is_stored or not batch.is_only_version:  # a row that this run has written may not be visible yet
        report_unapplied_deletes(context, place)


def explain_overwritten_rows(place: str) -> NoticeText:
    """Return the warning that rows which the source no longer has stay, because another task has written them since."""
    problem = f"{place} keeps rows that this source no longer has, because another job has written them since"
    return as_warning(f"{problem}; {Phrase('compare')} lists them")


def _describe_unapplied_deletes(place: str, *, has_active_writer: bool = False) -> NoticeText:
    for_task = "give the task a table of its own"
    table = Phrase("shared-table", for_task) if has_active_writer else Phrase("own-table", for_task)
    keep = SetOption("sink.on_delete", "keep", 'set on_delete = "keep" in the sink')
    problem = f"{place} has rows from elsewhere, so it keeps rows that the source or its filter no longer has"
    return UNAPPLIED_DELETES.attach(problem, (table, ", or ", keep))


def explain_missed_deletes(place: str, rows: int, replacement: str = "", *, has_all_keys: bool) -> NoticeText:
    """Return the notice of a sink whose first run with `on_delete` has left rows that its source does not have.

    Args:
        place: The table as messages name it.
        rows: The number of these rows.
        replacement: How to replace all rows. Leave it out if there is a sign of other writers.
        has_all_keys: Whether each run of the task records its keys. The rows are then somebody else's, so it is no gap.

    """
    count = "1 row" if rows == 1 else f"{rows:,} rows"
    if has_all_keys:
        return as_warning(
            f"{place} keeps {count} of other writers that this source lacks; {Phrase('compare')} lists them"
        )
    problem = (
        f"{place} keeps {count} that this source lacks: on_delete spares other writers' rows, and those "
        "gone before it was set"
    )
    remedy = f"find the latter with {Phrase('compare')} and delete them"
    if replacement:
        remedy += f", or if nothing else writes there, {replacement}"
    return UNAPPLIED_DELETES.attach(problem, remedy)


def explain_untracked_rows(place: str) -> NoticeText:
    """Return the gap of a task that begins to record its keys in a shared table, where it has written before."""
    return UNAPPLIED_DELETES.attach(
        f"despite on_delete, {place} may keep deleted rows that were copied before it was set, because they look "
        "like those of its other writers",
        f"copy all rows once more, then find the deleted ones with {Phrase('compare')} and delete them",
    )


def is_site_field(name: str) -> bool:
    """Check whether a sink could take this name for the column `_site`."""
    return name.strip().casefold() == SITE


def rename_reserved_field(name: str, taken: Container[str]) -> str:
    """Return the name under which a field of the source is stored, if the task needs its name for another field."""
    while name in taken:
        name = f"_source{name}"
    return name


def rename_site_in_key(key: Sequence[str]) -> tuple[str, ...]:
    """Return the key of a site's source, with the name under which its column `_site` is stored."""
    return tuple(rename_reserved_field(name, key) if is_site_field(name) else name for name in key)


def explain_lost_values(place: str, columns: Iterable[str]) -> NoticeText:
    """Return the doubt of a sink that is about to replace rows with values in columns that it does not write."""
    return LOST_VALUES.attach(
        f"{place} has values in {', '.join(sorted(columns))}, which are not from the source and would be lost with the "
        "replaced rows",
        "give the sink a key and the table a unique index on it, or move these values to another table",
    )


def merge_fields(first: Iterable[Field], second: Iterable[Field], fold_case: FoldCase = str) -> list[Field]:
    """Return columns that hold the rows of two tables. A field that has had no value so far gets no column.

    An integer and a float give a float, so the caller must check each value when it converts it.

    Args:
        first, second: The columns of the tables.
        fold_case: Returns the same text for all names that mean the same column.

    Raises:
        Retryable: With the code "schema-changed", if no type holds both. The next attempt starts from `first`.

    """
    old = {fold_case(field.name): field for field in first if field.type != types.NULL}
    new = {fold_case(field.name): field for field in second if field.type != types.NULL}
    merged = []
    for name, field in (old | new).items():
        if name in old and name in new:
            merged.append(_merge_field(old[name], field))
        else:
            merged.append(replace(field, nullable=field.nullable or bool(old and new)))
    return merged


def _merge_field(old: Field, new: Field) -> Field:
    wider = types.widen_type(old.type, new.type)
    kinds = {old.type.kind, new.type.kind}
    if wider is None and kinds <= {*types.INTEGER_RANGES, *types.FLOAT_KINDS, "decimal"}:  # see widen_for_values
        wider = types.DECIMAL if "decimal" in kinds else types.FLOAT64
    if wider is None:
        raise Retryable(
            f"the field {new.name!r} is {old.type} in one shard and {new.type} in another; "
            "name its type in the sink's `types`",
            code="schema-changed",
        )
    native = old.native if old.native == new.native else None
    return replace(old, type=wider, nullable=old.nullable or new.nullable, native=native)
