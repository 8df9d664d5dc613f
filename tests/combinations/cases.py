"""The parts of a task and their values. A case has one value of each part, and some events."""

from typing import NamedTuple, Self

from tests.combinations.sources import SOURCES
from tests.combinations.transforms import TRANSFORMS
from tests.plugins.shared.tables.stores import STORES

PARTS = {
    "source": tuple(name for name in SOURCES if name not in ("csv-report", "python", "http", "http-post", "outside")),
    "mode": ("full", "incremental", "continuous"),
    "scope": ("one-table", "all-tables", "many-tables"),
    "route": ("direct", "site"),
    "key": ("no-key", "primary-key", "other-key", "transformed-key"),
    "transform": (*TRANSFORMS,),
    "sink": (*STORES,),
    "table": ("our-table", "user-table"),
    "on_delete": ("default", "delete", "keep", "soft_delete"),
}
"""`test_targets`, `test_apis` and `test_rare_values` add the other sources and the routes of targets."""
GROUP_SINKS = ("postgresql", "mysql", "sqlite", "duckdb")
EVENTS = (
    "truncate",
    "add_column",
    "drop_column",
    "rename_column",
    "widen_column",
    "rename_table",
    "migrate",
    "add_bad_input",
    "edit_task",
    "edit_running_task",
    "replay",
    "replay_late",
    "repair",
    "delete_unlogged",
    "empty_sink",
)
"""The methods of `History`. Besides these, every history has inserts, updates, deletes, changed keys and a restart."""
RARE_EVENTS = ("widen_flag", "omit_cursor")
"""More methods of `History`. The fixed set leaves them to `test_rare_values`."""


class Case(NamedTuple):
    source: str
    mode: str
    scope: str
    route: str
    key: str
    transform: str
    sink: str
    table: str
    on_delete: str
    events: tuple[str, ...] = ()

    def __str__(self) -> str:
        return " ".join((*self[: len(PARTS)], *self.events))  # type: ignore[arg-type]  # the parts are text

    @classmethod
    def parse(cls, text: str) -> Self:
        words = text.split()
        return cls._make([*words[: len(PARTS)], tuple(words[len(PARTS) :])])

    @property
    def kind(self) -> str:
        return SOURCES[self.source].kind

    @property
    def follows_log(self) -> bool:
        return self.kind == "changes"

    @property
    def has_cursor(self) -> bool:
        return self.mode == "incremental" and not self.follows_log

    @property
    def reads_changed_documents(self) -> bool:
        """Whether a run gets only a few records, and no schema."""
        is_schemaless = self.source in ("jsonl", "mongodb", "python") or self.kind == "api"
        return self.source == "mongodb-changes" or (self.has_cursor and is_schemaless)

    @property
    def has_endpoints(self) -> bool:
        return self.kind == "api" and self.scope == "all-tables"

    @property
    def has_key(self) -> bool:
        return self.key != "no-key"

    @property
    def states_key(self) -> bool:
        """Whether the task asks for an upsert. That of the outside source must follow from the key in its batches."""
        return self.has_key and self.source != "outside"

    @property
    def deleted_rows(self) -> str:
        """What happens to the copy of a row that the source has deleted: a value of `on_delete`."""
        if self.has_cursor:
            return "keep"
        if not (self.has_key or self.follows_log):
            return "delete"
        if self.on_delete == "default":
            return "delete" if self.follows_log else "keep"
        return self.on_delete

    @property
    def lists_keys(self) -> bool:
        """Whether a run with a cursor finds the deleted rows, by comparing the keys of both sides."""
        is_possible = (self.kind == "table" or self.source == "mongodb") and self.sink in (*GROUP_SINKS, "mongodb")
        is_wanted = self.has_cursor and self.on_delete in ("delete", "soft_delete")
        return is_possible and is_wanted and self.route != "site" and self.transform != "python"

    @property
    def copies_in_groups(self) -> bool:
        """Whether it is one of the usual runs whose plan would copy the table together with other small ones."""
        is_usual = (self.mode, self.key) in (("full", "no-key"), ("incremental", "primary-key"))
        is_sql = self.kind == "table" and self.sink in GROUP_SINKS
        return (
            is_usual and is_sql and (self.route, self.on_delete) == ("direct", "default") and self.transform != "python"
        )

    @property
    def has_targets(self) -> bool:
        return self.route in ("targets", "one-result")

    @property
    def merges_tables(self) -> bool:
        """Whether the targets are tables of one database, as `collect copy` makes them for one `--sink-table`."""
        return (self.kind, self.route, self.scope) == ("table", "targets", "one-table")

    @property
    def follows_sql_log(self) -> bool:
        return self.follows_log and SOURCES[self.source].key_column == "id"

    @property
    def renames_copy(self) -> bool:
        """Whether the copy of a renamed table gets the new name too."""
        is_plain = (self.transform, self.route, self.table) == ("none", "direct", "our-table")
        has_own_key = self.key in ("other-key", "transformed-key")
        follows_all = self.follows_sql_log and self.scope == "all-tables"
        return follows_all and is_plain and not has_own_key and self.sink in GROUP_SINKS

    @property
    def swaps_unique_values(self) -> bool:
        """Whether the history ends with that event. It comes last, because its index would hinder other events."""
        is_sql_mirror = self.follows_log and self.has_key and self.sink in GROUP_SINKS
        return is_sql_mirror and (self.mode, self.route) == ("incremental", "direct") and self.transform != "keep"

    def is_possible(self) -> bool:
        """Check that such a task can be written down. It may still be refused."""
        return (
            self.mode != ("full" if self.follows_log else "continuous")
            and not (self.kind == "file" and self.scope == "all-tables")
            and not (self.has_endpoints and self.route == "site")
            and (self.route != "targets" or (self.sink in GROUP_SINKS and not self.follows_log))
            and (self.route != "one-result" or (self.mode, self.scope) == ("full", "one-table"))
            and (self.scope != "many-tables" or self.copies_in_groups)
            and (self.has_key or SOURCES[self.source].key_column == "id")
        )

    def allows_event(self, event: str) -> bool:
        """Check that the event can happen to this task, and that the task offers the command for it."""
        if event == "migrate":
            return self.follows_sql_log
        if event == "widen_flag":  # a declared boolean cannot get a number, except in SQLite
            has_any_value = self.source in ("jsonl", "sqlite", "mongodb", "mongodb-changes") or self.kind == "api"
            keeps_types = (self.sink, self.route) == ("clickhouse", "site")  # the 2 would become a dead letter
            keeps_types |= (self.sink, self.table) == ("sqlalchemy", "user-table")  # it would have to create it again
            return has_any_value and not keeps_types and not TRANSFORMS[self.transform].hides
        if event == "omit_cursor":
            return self.has_cursor and self.has_key and self.kind != "file"
        if event == "repair":
            is_log = self.kind == "file" and self.has_cursor
            return self.route not in ("site", "one-result") and self.has_key and not is_log
        # A running task would race with the next two events. Other events test a load with the other transforms.
        has_runs = self.follows_log and self.mode == "incremental" and self.transform in ("none", "filter", "mask")
        if event == "delete_unlogged":
            return has_runs and self.has_key and SOURCES[self.source].key_column == "id"
        if event == "empty_sink":
            is_reloaded = (self.route, self.scope, self.deleted_rows) == ("direct", "all-tables", "delete")
            return has_runs and is_reloaded and self.sink not in ("clickhouse", "delta", "iceberg")
        if event in ("replay", "replay_late"):
            return not self.follows_log and self.route != "targets" and (self.has_key or event == "replay")
        return True
