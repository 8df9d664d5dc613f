"""The suite for sinks that write tables. It holds the answers that all of them must share.

    @pytest.mark.parametrize("case", CASES)
    async def test_sink(case: str, tmp_path: Path) -> None:
        await check_table_sink(MyTarget(tmp_path), case)

The cases use the sink as a node does, and prepare and read its tables through a `TableTarget`, with the system's own
client. They raise AssertionError, or the error that the sink has raised unexpectedly.
"""

import contextlib
import functools
import itertools
import json
import random
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from collect_node._data.types import Schema, build_schema
from collect_node._plugin.bookmarks import CURSOR_MOVED, decode_bookmarks
from collect_node._plugin.changes import CHANGE, ChangeStep
from collect_node._plugin.context import SITE, Scope
from collect_node._plugin.copies import CopyContext, Repair, RowSelection, digest_rows
from collect_node._plugin.data import Batch, Bookmark, Checkpoint, Erasure, Record, RunSummary, SinkContext
from collect_node._plugin.errors import Permanent, RecordError, RecordsRefused
from collect_node._plugin.options import PluginUsage
from collect_node._plugin.outcomes import Doubt
from collect_node.plugin import Comparable, Erasable, Repairable, RoutesChanges, Sink
from collect_node.plugin.testing import TASK_ID, make_context

__all__ = ["CASES", "TableTarget", "check_table_sink"]

Feature = Literal["soft_delete", "keeping_mirror", "user_upsert"]
"""What a sink may refuse: `on_delete = "soft_delete"`, a mirror that keeps deleted rows, and an upsert into a table
that it has not created."""
TABLE = "items"
_OTHER_TASK = "other"
_KEY = ("id",)
_SCHEMA = build_schema(_KEY, id="int64", v="int64")


class TableTarget(ABC):
    """An empty database for one case of `check_table_sink`.

    Subclass it, and implement its methods with the system's own client, so that the sink does not judge its own work.

    Attributes:
        sink: The class of the sink.
        roots: A `FolderRoots`, if the sink writes files.
        refuses: The features that the sink lacks, and that a submit or `open` must therefore refuse. `"soft_delete"` is
            the option `on_delete = "soft_delete"`, `"keeping_mirror"` is a mirror that keeps deleted rows, and
            `"user_upsert"` is an upsert into a table that the sink has not created.
        column_types: The types that `create_table` supports. The default is `int32`, `int64`, `text` and `json`. Leave
            it empty if the system has no columns.
        adapts_columns: Set it to true if the sink widens the columns that it has created, and stores an empty text as
            null in them. By default these cases are skipped.

    """

    sink: type[Sink[Any]]
    roots: Any = None
    refuses: frozenset[Feature] = frozenset()
    column_types: frozenset[str] = frozenset({"int32", "int64", "text", "json"})
    adapts_columns = False

    @abstractmethod
    def locate_table(self, name: str) -> Mapping[str, Any]:
        """Give the options with which the sink writes to a table of this database.

        Args:
            name: The name of the table.

        Returns:
            The options as a dict, as a task file has them, but with the values of secrets.

        """

    @abstractmethod
    def read_table(self, name: str) -> list[Record]:
        """Read the rows of a table that a user would see.

        Args:
            name: The name of the table.

        Returns:
            The rows in any order, or an empty list if the table does not exist. The value of a JSON column may be its
            text.

        """

    @abstractmethod
    def create_table(self, name: str, schema: Schema, rows: Sequence[Record]) -> None:
        """Create and fill a table as a user would, without the sink.

        Args:
            name: The name of the table.
            schema: Its columns, with their NOT NULL constraints and the primary key.
            rows: The rows to insert, whose values are integers and strings.

        """

    @abstractmethod
    def describe_table(self, name: str) -> Mapping[str, str]:
        """Read the column definitions of a table, so that the suite can tell whether they have changed.

        Args:
            name: The name of the table.

        Returns:
            The declaration of each column, by its name. It is empty if the table does not exist, or has no columns.

        """

    def fill_column(self, name: str, column: str, text: str | None) -> bool:  # noqa: ARG002 -- for subclasses
        """Set one column in all rows of a table, as a user would.

        Args:
            name: The name of the table.
            column: The name of a text column.
            text: The new value, or `None` for null.

        Returns:
            True if you implement it. The default, false, skips the cases that need it.

        """
        return False

    def add_defaulted_column(self, name: str, column: str) -> bool:  # noqa: ARG002 -- for subclasses
        """Add a text column with a constant default to a table of the sink. The existing rows get that default too.

        Args:
            name: The name of the table.
            column: The name of the new column.

        Returns:
            True if you implement it. The default, false, skips the cases that need it.

        """
        return False

    def add_column(self, name: str, column: str) -> bool:  # noqa: ARG002 -- for subclasses
        """Add a nullable text column to a table of the sink, as a user would.

        Args:
            name: The name of the table.
            column: The name of the new column.

        Returns:
            True if you implement it. The default, false, skips the cases that need it.

        """
        return False


class SinkDriver:
    """Drives the sink as a node does.

    `refused`: the errors of the records that became dead letters. `warnings`: the warnings of the sink. `site`: the
    site for which the next instances of the sink write.
    """

    def __init__(self, target: TableTarget) -> None:
        self.target = target
        self.options: dict[str, Any] = {}
        self.site = ""
        self.refused: list[RecordError] = []
        self.warnings: list[str] = []
        self._runs = 0

    def build_options(self) -> Any:
        """Return the options of the sink: those that name the table, and `options`."""
        return msgspec.convert({**self.target.locate_table(TABLE), **self.options}, self.target.sink.Options)

    async def _create_sink(self, _stream: str = "") -> Sink[Any]:
        sink = self.target.sink()
        context = make_context(self.build_options(), roots=self.target.roots)
        context = replace(context, warn=self.warnings.append, scope=Scope(SITE, self.site))
        await sink.initialize(context)
        return sink

    @contextlib.asynccontextmanager
    async def connect(self, *, changes: bool = False) -> AsyncIterator[Any]:
        """Yield a new instance of the sink, and shut it down afterwards. `changes`: it is to hold a mirror."""
        plugin = self.target.sink
        sink = None
        if changes and issubclass(plugin, RoutesChanges):
            sink = await plugin.create_change_sink(self._create_sink, is_shared=True)
        sink = sink or await self._create_sink()
        try:
            yield sink
        finally:
            await sink.shutdown()

    def begin_run(self, mode: str = "upsert", **fields: Any) -> SinkContext:
        """Return the context of a run that is newer than all earlier ones. `fields` override its defaults."""
        self._runs += 1
        defaults = {"task": TASK_ID, "key": _KEY if mode == "upsert" else (), "replaces": mode == "replace"}
        return SinkContext(run=f"run-{self._runs:04d}", shard="0", mode=mode, **{**defaults, **fields})

    async def commit_batches(self, sink: Sink[Any], position: int | None, batches: Sequence[Batch]) -> int:
        """Store batches in one commit, without the records that the sink refuses. Returns the new position."""
        end = (position or 0) + 1
        for batch in batches:
            records = list(map(dict, batch.records))
            while errors := await _collect_refusals(
                sink.write(replace(batch, records=records, start=position, end=end))
            ):
                self.refused += errors
                records = [record for record in records if all(record is not error.record for error in errors)]
        while errors := await _collect_refusals(sink.commit(position, Checkpoint(end))):
            self.refused += errors
        return end

    async def write_shard(self, run: SinkContext, *commits: Sequence[Batch]) -> None:
        """Continue the shard after its last commit."""
        async with self.connect(changes=run.changes) as sink:
            position = (await sink.open(run)).position
            for batches in commits:
                position = await self.commit_batches(sink, position, batches)

    async def publish_run(self, run: SinkContext, bookmark: Bookmark | None = None) -> None:
        """Publish a run whose only shard has finished."""
        summary = RunSummary(task=run.task, run=run.run, shards=["0"], replaces=run.replaces, key=run.key)
        summary = replace(summary, generation=run.generation, bookmark=bookmark)
        async with self.connect() as sink:
            await sink.publish(summary)

    async def load(self, rows: Sequence[Record], mode: str = "upsert", schema: Schema = _SCHEMA, **fields: Any) -> None:
        """Write and publish a whole run with these rows."""
        run = self.begin_run(mode, **fields)
        await self.write_shard(run, [_build_batch(rows, schema)])
        await self.publish_run(run)

    def expect_rows(self, expected: Mapping[int, Any], rule: str, column: str = "v") -> None:
        """Compare a column with the values that it must have for each id."""
        stored = sorted(((row["id"], row.get(column)) for row in self.target.read_table(TABLE)), key=lambda row: row[0])
        assert stored == sorted(expected.items()), f"{rule}: the table has {stored}, not {sorted(expected.items())}"

    def expect_refused(self, ids: Sequence[Any], rule: str) -> None:
        """Compare the ids of the dead letters with `ids`. `rule` begins the message of a failure."""
        refused = [error.record["id"] for error in self.refused]
        assert sorted(refused) == sorted(ids), f"{rule}: the dead letters are {refused}, not {ids}"

    def has_option_error(self, **usage: Any) -> bool:
        """Tell whether a submit would refuse the options."""
        try:
            return any(self.build_options().find_ignored(PluginUsage(mode="upsert", **usage)))
        except msgspec.ValidationError:
            return True

    async def upsert_user_table(self, rows: Sequence[Record], schema: Schema) -> bool:
        """Load rows into a table of the user. Returns False if the sink has declared that `open` refuses it."""
        if "user_upsert" not in self.target.refuses:
            await self.load(rows, schema=schema)
            return True
        before = (self.target.describe_table(TABLE), self.target.read_table(TABLE))
        async with self.connect() as sink:
            with _expect_error("table-taken"):
                await sink.open(self.begin_run())
        assert before == (self.target.describe_table(TABLE), self.target.read_table(TABLE)), "the table has changed"
        return False


async def _collect_refusals(step: Awaitable[None]) -> Sequence[RecordError]:
    try:
        await step
    except RecordError as error:
        return [error]
    except RecordsRefused as refused:
        return refused.errors
    return []


@contextlib.contextmanager
def _expect_error(code: str) -> Iterator[None]:
    try:
        yield
    except Permanent as error:
        if error.code != code:
            raise AssertionError(f"the error has the code {error.code!r}, not {code!r}: {error}") from error
    else:
        raise AssertionError(f"the sink must raise Permanent with the code {code!r}")


def _build_rows(values: Mapping[int, int]) -> list[Record]:
    return [{"id": key, "v": value} for key, value in values.items()]


def _build_batch(rows: Sequence[Record], schema: Schema = _SCHEMA) -> Batch:
    return Batch(TABLE, rows, None, None, schema=schema)


# ---- the cursor lives with the rows


async def _check_bookmarks(driver: SinkDriver) -> None:
    if not driver.target.sink.keeps_bookmarks:
        return

    async def publish_rows(key: int, source: str, after: str, **fields: Any) -> Bookmark:
        run = driver.begin_run("append", **fields)
        bookmark = Bookmark(source=source, run=run.run, generation=run.generation, after=after, state=f"[{key}]")
        await driver.write_shard(run, *([[_build_batch(_build_rows({key: 1}))]] if key else []))
        await driver.publish_run(run, bookmark)
        await driver.publish_run(run, bookmark)
        return bookmark

    async def expect_bookmarks(expected: set[Bookmark], rule: str) -> None:
        async with driver.connect() as sink:
            for history in ((await sink.read_content(TASK_ID)).history, await sink.read_history(TASK_ID)):
                assert set(decode_bookmarks(history.bookmarks).values()) == expected, f"{rule}: it has {history}"

    first = await publish_rows(1, "east", "")
    other = await publish_rows(2, "west", "")
    empty = await publish_rows(0, "east", first.run)
    with _expect_error(CURSOR_MOVED):
        await publish_rows(3, "east", first.run)
    driver.expect_rows({1: 1, 2: 1}, "a run whose cursor has moved is not published")
    await expect_bookmarks({empty, other}, "each source keeps the bookmark of its last published run")
    refreshed = await publish_rows(4, "east", "", generation=1, replaces=True)
    await expect_bookmarks({refreshed}, "a full refresh deletes all other bookmarks")


# ---- the later row wins


async def _check_late_run(driver: SinkDriver) -> None:
    old_run = driver.begin_run()
    new_run = driver.begin_run()
    async with driver.connect() as old_sink:
        await old_sink.open(old_run)
        await driver.write_shard(new_run, [_build_batch(_build_rows({1: 2}))])
        try:
            await driver.commit_batches(old_sink, None, [_build_batch(_build_rows({1: 1}))])
        except Permanent as error:
            if error.code != "superseded":
                raise
    await driver.publish_run(new_run)
    driver.expect_rows({1: 2}, "a late run must not overwrite a newer one")


async def _check_outdated_replay(driver: SinkDriver) -> None:
    await driver.load(_build_rows({1: 5, 2: 5}))
    await driver.load(_build_rows({1: 4, 2: 6, 3: 1}), version_field="v")
    driver.expect_rows({1: 5, 2: 6, 3: 1}, "a replayed row must not overwrite a later version")
    driver.expect_refused([1], "an outdated row is refused")


async def _check_generated_history(driver: SinkDriver) -> None:
    """Runs repeat keys within a batch, across batches and across commits. Each commit has a new instance."""
    chance = random.Random(43)
    model: dict[int, int] = {}
    driver.options = {"on_delete": "delete"}
    for is_full in (True, False, True, False):
        run = driver.begin_run(replaces=is_full)
        if is_full:
            model.clear()
        for _ in range(3):
            batches = [[{"id": chance.randrange(20), "v": chance.randrange(1000)} for _ in range(5)] for _ in range(2)]
            await driver.write_shard(run, list(map(_build_batch, batches)))
            model |= {row["id"]: row["v"] for rows in batches for row in rows}
        await driver.publish_run(run)
        await driver.publish_run(run)
        driver.expect_rows(model, f"after {run.run}, each key has its last row")


# ---- deleted rows


def _build_changes(rows: Sequence[Record], change: str, schema: Schema = _SCHEMA, load: str = "") -> Batch:
    fields = (*schema.fields, *build_schema(_change="text").fields)
    batch = _build_batch([{**row, CHANGE: change} for row in rows], replace(schema, fields=fields))
    return replace(batch, change=ChangeStep(load=load))


def _build_load(rows: Sequence[Record], load: str, schema: Schema = _SCHEMA) -> list[list[Batch]]:
    """Return the commits that load a table of a mirror."""
    loaded = _build_changes(rows, "read", schema, load)
    begin = replace(loaded, records=[], change=ChangeStep(action="begin", load=load))
    return [[begin, loaded], [replace(begin, change=ChangeStep(action="swap", load=load))]]


async def _mirror_deletion(driver: SinkDriver) -> None:
    """Load the rows 1 and 2, and delete the first."""
    load = _build_load(_build_rows({1: 1, 2: 2}), "first")
    deletion = _build_changes(_build_rows({1: 1}), "delete")
    await driver.write_shard(driver.begin_run(key=(), changes=True), *load, [deletion])


async def _check_mirror_default(driver: SinkDriver) -> None:
    if driver.target.sink.mirrors_changes:  # otherwise the node gives it a history
        await _mirror_deletion(driver)
        driver.expect_rows({2: 2}, "a mirror without on_delete equals its source")


async def _check_keeping_mirror(driver: SinkDriver) -> None:
    driver.options = {"on_delete": "keep"}
    if "keeping_mirror" in driver.target.refuses:
        assert driver.has_option_error(changes=True), "a submit must refuse a mirror that keeps deleted rows"
    elif driver.target.sink.mirrors_changes:
        await _mirror_deletion(driver)
        driver.expect_rows({1: 1, 2: 2}, 'a mirror with on_delete = "keep" keeps deleted rows')


async def _check_absent_rows(driver: SinkDriver) -> None:
    await driver.load(_build_rows({1: 1, 2: 1}), replaces=True)
    await driver.load(_build_rows({2: 2}), replaces=True)
    driver.expect_rows({1: 1, 2: 2}, "an upsert without on_delete keeps absent rows")


async def _remove_rows(driver: SinkDriver, keys: Sequence[int], rows: Mapping[int, int]) -> None:
    """Publish a run that removes some rows and then writes others."""
    removal = replace(_build_batch([{"id": key} for key in keys], build_schema(_KEY, id="int64")), removes=True)
    run = driver.begin_run()
    await driver.write_shard(run, [removal], *([[_build_batch(_build_rows(rows))]] if rows else []))
    await driver.publish_run(run)


async def _check_removed_rows(driver: SinkDriver) -> None:
    if not driver.target.sink.removes_rows:
        return  # the node warns
    await driver.load(_build_rows({1: 1, 2: 1, 3: 1}))
    await _remove_rows(driver, [1, 2, 9], {2: 2})
    driver.expect_rows({2: 2, 3: 1}, "a batch that `removes` deletes its rows, even without on_delete")
    await _remove_rows(driver, [3], {})
    driver.expect_rows({2: 2}, "a run may do nothing but remove rows")
    await driver.load(
        [{"id": 2, "v": 3, CHANGE: "delete"}], schema=build_schema(_KEY, id="int64", v="int64", _change="text")
    )
    driver.expect_rows({2: 3}, "a column of the source that is named _change deletes nothing")
    driver.expect_rows({2: "delete"}, "a column of the source that is named _change is stored", CHANGE)


async def _check_marked_removal(driver: SinkDriver) -> None:
    if not driver.target.sink.removes_rows or "soft_delete" in driver.target.refuses:
        return
    driver.options = {"on_delete": "soft_delete"}
    await driver.load(_build_rows({1: 1, 2: 1, 3: 1}))
    await _remove_rows(driver, [1, 2, 9], {2: 2})
    driver.expect_rows({1: 1, 2: 2, 3: 1}, "soft_delete keeps removed rows")
    marked = [row["id"] for row in driver.target.read_table(TABLE) if row.get("_deleted_at")]
    assert marked == [1], f"soft_delete marks the removed row, not {marked}"


async def _check_soft_delete(driver: SinkDriver) -> None:
    driver.options = {"on_delete": "soft_delete"}
    is_refused = "soft_delete" in driver.target.refuses
    assert driver.has_option_error() == is_refused, (
        "a submit must refuse soft_delete if the sink lacks it, and only then"
    )
    if not is_refused:
        await driver.load(_build_rows({1: 1, 2: 1}), replaces=True)
        await driver.load(_build_rows({2: 2}), replaces=True)
        driver.expect_rows({1: 1, 2: 2}, "soft_delete keeps absent rows")
        marked = [row["id"] for row in driver.target.read_table(TABLE) if row.get("_deleted_at")]
        assert marked == [1], f"soft_delete marks the absent row, not {marked}"


async def _check_held_deletes(driver: SinkDriver) -> None:
    """The node publishes a full run that has dead letters without `replaces`."""
    driver.options = {"on_delete": "delete"}
    await driver.load(_build_rows({1: 1, 2: 1, 3: 1}), replaces=True)
    run = driver.begin_run(replaces=True)
    await driver.write_shard(run, [_build_batch(_build_rows({2: 2}))])
    await driver.publish_run(replace(run, replaces=False))
    driver.expect_rows({1: 1, 2: 2, 3: 1}, "a run that is published without `replaces` deletes nothing")
    await driver.load(_build_rows({1: 3}), replaces=True)
    driver.expect_rows({1: 3}, "the next full run deletes all absent rows")


async def _check_erasure(driver: SinkDriver) -> None:
    if not issubclass(driver.target.sink, Erasable):
        return  # the node refuses erasure and retention
    await driver.load(_build_rows({1: 7, 2: 8}))
    async with driver.connect() as sink:
        count = await sink.erase_records(Erasure(task=TASK_ID, field="v", values=("7",)))
    assert count == 1, f"erase_records counts {count} rows, not 1"
    driver.expect_rows({2: 8}, "an erasure deletes the matching rows")


async def _check_empty_stream(driver: SinkDriver) -> None:
    await driver.load(_build_rows({1: 1}), "replace")
    run = driver.begin_run("replace")
    async with driver.connect() as sink:
        await sink.open(run)
        await sink.write(_build_batch([]))
        await sink.commit(None, Checkpoint())
    await driver.publish_run(run)
    driver.expect_rows({}, "an empty source table replaces the earlier rows")


# ---- several tasks in one table


async def _check_shared_append(driver: SinkDriver) -> None:
    runs = [driver.begin_run("append", task=task) for task in (TASK_ID, _OTHER_TASK)]
    for key, run in enumerate(runs):
        await driver.write_shard(run, [_build_batch(_build_rows({key: 1}), _SCHEMA)])
    for run in (*reversed(runs), *runs):
        await driver.publish_run(run)
    await driver.load(_build_rows({2: 2}), "append", task=_OTHER_TASK)
    driver.expect_rows({0: 1, 1: 1, 2: 2}, "tasks may append at the same time, and each run counts once")
    with _expect_error("table-taken"):
        await driver.load(_build_rows({3: 3}), "append", task=_OTHER_TASK, generation=1)
    driver.expect_rows({0: 1, 1: 1, 2: 2}, "a task that starts over must not delete the rows of another")


async def _check_shared_upsert(driver: SinkDriver) -> None:
    driver.options = {"on_delete": "delete"}
    for value in (0, 1):
        await driver.load(_build_rows({1: value, 2: value}), replaces=True)
    driver.options = {}
    await driver.load(_build_rows({2: 2, 3: 2}), task=_OTHER_TASK, replaces=True)
    driver.expect_rows({1: 1, 2: 2, 3: 2}, "for one key, the later run wins")
    driver.options = {"on_delete": "delete"}
    await driver.load(_build_rows({1: 3}), replaces=True)
    driver.expect_rows({1: 3, 2: 2, 3: 2}, "on_delete must spare the rows that another task has written last")
    assert driver.warnings, "the sink must warn of the rows that it keeps"
    await driver.load(_build_rows({1: 4, 3: 4}), replaces=True, generation=1)
    driver.expect_rows({1: 4, 2: 2, 3: 4}, "an upsert that starts over keeps the rows of another task")


# ---- tables of the user


async def _check_foreign_rows(driver: SinkDriver) -> None:
    driver.target.create_table(TABLE, _SCHEMA, _build_rows({9: 9}))
    with _expect_error("table-taken"):
        await driver.load(_build_rows({1: 1}), "replace")
    driver.expect_rows({9: 9}, "a run must not replace rows that the task has not written")


async def _check_foreign_removal(driver: SinkDriver) -> None:
    driver.target.create_table(TABLE, _SCHEMA, _build_rows({9: 9}))
    if driver.target.sink.removes_rows and await driver.upsert_user_table(_build_rows({1: 1}), _SCHEMA):
        await _remove_rows(driver, [9], {})
        driver.expect_rows({1: 1, 9: 9}, "a batch that `removes` must not delete rows that the task has not written")


async def _check_required_removal(driver: SinkDriver) -> None:
    if not driver.target.column_types:
        return
    fields = tuple(replace(field, nullable=False) for field in _SCHEMA.fields)
    driver.target.create_table(TABLE, Schema(fields, _KEY), [])
    if driver.target.sink.removes_rows and await driver.upsert_user_table(_build_rows({1: 1, 2: 1}), _SCHEMA):
        await _remove_rows(driver, [1], {})
        driver.expect_rows({2: 1}, "a removal needs no values for the columns that are NOT NULL")


async def _check_other_columns(driver: SinkDriver) -> None:
    schema = build_schema(_KEY, id="int64", v="int64", memo="text")
    driver.target.create_table(TABLE, schema, [{"id": key, "v": 0, "memo": "mine"} for key in (1, 9)])
    if await driver.upsert_user_table(_build_rows({1: 1}), _SCHEMA):
        driver.expect_rows({1: 1, 9: 0}, "an upsert updates by key")
        driver.expect_rows({1: "mine", 9: "mine"}, "an upsert keeps the user's other columns", "memo")


async def _replace_annotated_rows(driver: SinkDriver, key: tuple[str, ...]) -> bool:
    """Replace the rows of a user's table before and after the user fills `memo`. False: the target cannot do that."""
    driver.target.create_table(TABLE, build_schema(key, id="int64", v="int64", w="int64", memo="text"), [])
    wide = build_schema(key, id="int64", v="int64", w="int64")
    schema = build_schema(key, id="int64", v="int64")
    await driver.load([{"id": 1, "v": 0, "w": 0}], "replace", wide)
    await driver.load(_build_rows({1: 1, 2: 1}), "replace", schema)
    driver.expect_rows({1: None, 2: None}, "a column that the task has written is not the user's", "w")
    assert not driver.warnings, f"empty columns need no warning: {driver.warnings}"
    if not driver.target.fill_column(TABLE, "memo", "mine"):
        return False
    try:
        await driver.load(_build_rows({2: 2, 3: 2}), "replace", schema)
    except Doubt:
        assert not key, "a key lets a sink keep the user's values"
        driver.expect_rows({1: "mine", 2: "mine"}, "a run that stops keeps the user's values", "memo")
        driver.target.fill_column(TABLE, "memo", None)
        await driver.load(_build_rows({2: 2, 3: 2}), "replace", schema)
    else:
        is_told = any("memo" in text for text in driver.warnings)
        assert key or is_told, "a sink must stop before it drops the user's values, or else warn of them"
    driver.expect_rows({2: 2, 3: 2}, "a run replaces the rows")
    return True


async def _check_replace_by_key(driver: SinkDriver) -> None:
    if await _replace_annotated_rows(driver, _KEY):
        driver.expect_rows({2: "mine", 3: None}, "replaced rows with a key keep the user's other columns", "memo")
        assert not driver.warnings, f"kept values need no warning: {driver.warnings}"


async def _check_replace_without_key(driver: SinkDriver) -> None:
    await _replace_annotated_rows(driver, ())


_NOTED_SCHEMA = build_schema(_KEY, id="int64", v="int64", note="text")
_NOTED_ROWS: Sequence[Record] = [{"id": 1, "v": 2, "note": "theirs"}]


async def _expect_protected_column(driver: SinkDriver, *writes: Callable[[], Awaitable[None]]) -> None:
    """Fill the column `note`. Each of the `writes` stores `_NOTED_ROWS`, and must stop until that column is empty."""
    if not driver.target.fill_column(TABLE, "note", "mine"):
        return
    for write in (*writes, writes[-1]):  # a refused attempt must not claim the column
        with _expect_error("column"):
            await write()
        driver.expect_rows({1: "mine"}, "a new field must not overwrite the user's column of that name", "note")
    driver.target.fill_column(TABLE, "note", None)
    for _ in range(2):
        await writes[-1]()
        driver.expect_rows({1: "theirs"}, "an empty column of the user takes the new field", "note")


async def _check_added_column(driver: SinkDriver, mode: str) -> None:
    await driver.load(_build_rows({1: 1}), mode)
    if driver.target.add_column(TABLE, "note"):
        load = functools.partial(driver.load, _NOTED_ROWS, mode, _NOTED_SCHEMA)
        await _expect_protected_column(driver, load, functools.partial(load, replaces=True, generation=1))


async def _check_defaulted_column(driver: SinkDriver) -> None:
    await driver.load(_build_rows({1: 1}), "upsert")
    if driver.target.add_defaulted_column(TABLE, "note"):
        await driver.load(_NOTED_ROWS, "upsert", _NOTED_SCHEMA)
        assert any("note, which already" in text for text in driver.warnings), "a default may hide the user's values"


async def _check_added_column_in_mirror(driver: SinkDriver) -> None:
    async def write_commits(*commits: Sequence[Batch]) -> None:
        await driver.write_shard(driver.begin_run(key=(), changes=True), *commits)

    if not driver.target.sink.mirrors_changes:
        return
    await write_commits(*_build_load(_build_rows({1: 1}), "first"))
    loads = (_build_load(_NOTED_ROWS, f"load{number}", _NOTED_SCHEMA) for number in itertools.count())
    if driver.target.add_column(TABLE, "note"):
        update = _build_changes(_NOTED_ROWS, "update", _NOTED_SCHEMA)
        await _expect_protected_column(driver, lambda: write_commits([update]), lambda: write_commits(*next(loads)))


async def _check_prepared_column(driver: SinkDriver) -> None:
    driver.target.create_table(TABLE, _NOTED_SCHEMA, [])
    await driver.load(_build_rows({1: 1}), "replace")
    await _expect_protected_column(driver, lambda: driver.load(_NOTED_ROWS, "replace", _NOTED_SCHEMA))


async def _check_joined_column(driver: SinkDriver, mode: str) -> None:
    driver.target.create_table(TABLE, _NOTED_SCHEMA, [{"id": 9, "v": 9, "note": "mine"}])
    if mode == "append" or "user_upsert" not in driver.target.refuses:
        await driver.load(_build_rows({2: 2}), mode)
        assert not driver.warnings, f"a first run overwrites without a warning, not with {driver.warnings}"
        await driver.load(_NOTED_ROWS, mode, _NOTED_SCHEMA)
        driver.expect_rows({1: "theirs", 2: None, 9: "mine"}, "rows from elsewhere do not stop a new field", "note")
        named = ["note" in text for text in set(driver.warnings)]
        expected = [True] if mode == "upsert" else []
        assert named == expected, f"only an upsert warns of a filled column: {driver.warnings}"
        driver.warnings.clear()
        await driver.load([{"id": 3, "v": 3, "note": "theirs"}], mode, _NOTED_SCHEMA)
        assert not driver.warnings, f"a later run does not warn again: {driver.warnings}"


async def _check_added_column_of_sites(driver: SinkDriver) -> None:
    async def load_site(site: str, row: Record, schema: Schema) -> None:
        driver.site = site
        key = (SITE, *_KEY)
        schema = Schema((*build_schema(_site="text").fields, *schema.fields), key)
        await driver.load([{SITE: site, **row}], schema=schema, task=f"{TASK_ID}-{site * 12}", key=key)

    if not driver.target.sink.separates_sites:
        return
    await load_site("a", {"id": 1, "v": 1}, _SCHEMA)
    if not (driver.target.add_column(TABLE, "note") and driver.target.fill_column(TABLE, "note", "mine")):
        return
    await load_site("b", {"id": 2, "v": 1}, _SCHEMA)
    for _ in range(2):  # neither the values in the rows of another site stop it, nor its own
        await load_site("b", {"id": 2, "v": 2, "note": "theirs"}, _NOTED_SCHEMA)
    with _expect_error("column"):
        await load_site("a", _NOTED_ROWS[0], _NOTED_SCHEMA)
    driver.expect_rows({1: "mine", 2: "theirs"}, "a site must not overwrite the user's values in its rows", "note")
    assert not driver.warnings, f"a site that overwrites nothing does not warn: {driver.warnings}"


async def _check_count(driver: SinkDriver) -> None:
    if issubclass(driver.target.sink, Comparable) and driver.target.sink.mirrors_changes:
        await _mirror_deletion(driver)
        async with driver.connect(changes=True) as sink:
            count = await sink.count_copy(CopyContext(task=TASK_ID, stream=TABLE, mode="upsert", changes=True))
        assert count in (1, None), f"count_copy gives {count} for a mirror with one row"


async def _check_repair(driver: SinkDriver) -> None:
    if not issubclass(driver.target.sink, Repairable):
        return
    schema = build_schema(_KEY, id="int64", v="int64", memo="text")
    driver.target.create_table(TABLE, schema, [{"id": key, "v": 0, "memo": "mine"} for key in (1, 9)])
    if not await driver.upsert_user_table(_build_rows({1: 1}), _SCHEMA):
        return
    copy = CopyContext(task=TASK_ID, stream=TABLE, key=_KEY, mode="upsert")
    selection = RowSelection(keys=[[1]])
    async with driver.connect() as sink:
        assert (await sink.describe_copy(copy)).is_shared, "the copy `is_shared`, so that no row of the user is deleted"
        digest = digest_rows([batch async for batch in sink.read_copy(copy, selection)])
        repair = Repair(rows=_build_batch(_build_rows({1: 2})), deleted=[], selection=selection, digest=digest)
        await sink.repair_copy(copy, repair)
    driver.expect_rows({1: 2, 9: 0}, "a repair rewrites its rows")
    driver.expect_rows({1: "mine", 9: "mine"}, "a repair keeps the user's other columns", "memo")


async def _check_upsert_then_replace(driver: SinkDriver) -> None:
    await driver.load(_build_rows({1: 1, 2: 1}))
    run = driver.begin_run("replace", generation=1)
    await driver.write_shard(run, [_build_batch(_build_rows({2: 2}))])
    await driver.publish_run(run)
    driver.expect_rows({2: 2}, "a task that starts over replaces the rows of its earlier upserts")


async def _check_kept_definition(driver: SinkDriver) -> None:
    if "int32" not in driver.target.column_types:
        return
    driver.target.create_table(TABLE, build_schema(_KEY, id="int32", v="int32", memo="text"), [])
    definition = driver.target.describe_table(TABLE)
    await driver.load(_build_rows({1: 1}), "replace")
    await driver.load([{"id": 2, "v": 2.0}, {"id": 3, "v": 1.5}], "append", build_schema(id="int64", v="float64"))
    assert driver.target.describe_table(TABLE) == definition, "the user's table must keep its definition"
    driver.expect_rows({1: 1, 2: 2}, "a value is converted exactly")
    driver.expect_refused([3], "a value that would be rounded is refused")


async def _check_other_number_type(driver: SinkDriver, mode: str) -> None:
    schema = build_schema(_KEY, id="int64", v="int64", w="float64")
    await driver.load([{"id": 1, "v": 1, "w": 0.5}], mode, schema)
    definition = driver.target.describe_table(TABLE)
    schema = build_schema(_KEY, id="int64", v="float64", w="int64")
    await driver.load([{"id": 2, "v": 2.0, "w": 3}], mode, schema)
    assert driver.target.describe_table(TABLE) == definition, "numbers that fit must not change their columns"
    driver.expect_rows({1: 1, 2: 2}, "a whole float fits into a column of integers")
    driver.expect_rows({1: 0.5, 2: 3}, "a small integer fits into a column of floats", "w")


async def _check_widened_flag(driver: SinkDriver, mode: str) -> None:
    """A source takes MySQL's `tinyint(1)` for a boolean, except in the batches that have other numbers."""
    if not driver.target.adapts_columns:
        return
    flags = build_schema(_KEY, id="int64", v="boolean")
    await driver.load([{"id": 1, "v": True}], mode, flags)
    run = driver.begin_run(mode)
    before, after = (_build_batch([{"id": key, "v": False}], flags) for key in (2, 4))
    numbers = _build_batch([{"id": 3, "v": 2}], build_schema(_KEY, id="int64", v="int8"))
    await driver.write_shard(run, [before], [numbers, after])
    await driver.publish_run(run)
    await driver.load([{"id": 5, "v": True}], mode, flags)
    driver.expect_rows({1: 1, 2: 0, 3: 2, 4: 0, 5: 1}, "the sink's own boolean column is widened for a number")


async def _check_widened_time(driver: SinkDriver) -> None:
    """A source takes MySQL's `time` for a time of day, except in the batches that have longer or negative ones."""
    if not driver.target.adapts_columns:
        return
    for key, (kind, text) in enumerate([("time", "01:00:00"), ("duration", "25:00:00"), ("time", "01:00:00")]):
        await driver.load([{"id": key, "v": text}], schema=build_schema(_KEY, id="int64", v=kind))
    stored = {row["id"]: row["v"] for row in driver.target.read_table(TABLE)}
    assert len(stored) == 3, f"the sink's own column of times is widened for a duration, but it has {stored}"
    assert stored[0] == stored[2] != stored[1], f"a widened column keeps the times apart, but it has {stored}"


async def _check_empty_text(driver: SinkDriver) -> None:
    if not driver.target.adapts_columns:
        return
    if not driver.target.column_types:
        return  # a document keeps any value
    inferred = Schema(tuple(replace(field, inferred=True) for field in _SCHEMA.fields), _KEY)
    await driver.load([{"id": 1, "v": 30}], schema=inferred)
    await driver.load([{"id": 2, "v": ""}, {"id": "", "v": 1}], schema=inferred)
    driver.expect_rows({1: 30, 2: None}, "an empty text in a column with an inferred type is null")
    driver.expect_refused([""], "an empty key is not taken for null")


async def _check_empty_text_in_user_table(driver: SinkDriver) -> None:
    if "int64" not in driver.target.column_types:
        return
    driver.target.create_table(TABLE, _SCHEMA, [])
    await driver.load([{"id": 1, "v": 30}, {"id": 2, "v": ""}], "append", Schema())
    driver.expect_refused([2], "the user's column takes only what it holds exactly")


async def _check_text_into_json(driver: SinkDriver) -> None:
    if "json" not in driver.target.column_types:
        return
    driver.target.create_table(TABLE, build_schema(_KEY, id="int64", v="json"), [])
    rows = [{"id": 1, "v": '{"a": [1]}'}, {"id": 2, "v": "{oops"}]
    await driver.load(rows, "append", build_schema(id="int64", v="text"))
    await driver.load([{"id": 3, "v": "[1]"}], "append", build_schema(id="int64", v="json"))
    stored = {row["id"]: json.loads(row["v"]) for row in driver.target.read_table(TABLE)}
    assert stored == {1: {"a": [1]}, 3: "[1]"}, f"text is parsed, and a JSON string stays a string; not {stored}"
    driver.expect_refused([2], "text that is not JSON is refused")


async def _check_distinct_keys(driver: SinkDriver) -> None:
    if not driver.target.column_types:
        return
    driver.target.create_table(TABLE, _SCHEMA, [])
    if await driver.upsert_user_table([{"id": "7", "v": 1}, {"id": "7.0", "v": 2}], build_schema(id="text", v="int64")):
        driver.expect_rows({7: 1}, "two keys never become one")
        driver.expect_refused(["7.0"], "a key that would change is refused")


async def _check_column_twin(driver: SinkDriver) -> None:
    await _load_twin(driver, "append", {"id": 1, "V": 2})


async def _check_key_twin(driver: SinkDriver) -> None:
    if "user_upsert" not in driver.target.refuses:
        await _load_twin(driver, "upsert", {"ID": 1, "v": 2}, key=("ID",))


async def _check_table_twin(driver: SinkDriver) -> None:
    driver.options = {**driver.target.locate_table(TABLE.upper())}
    await _load_twin(driver, "append", {"id": 1, "v": 2})


async def _load_twin(driver: SinkDriver, mode: str, row: Record, **fields: Any) -> None:
    """Load a row under a name that differs only in case from the user's. The sink must use that, or stop."""
    driver.target.create_table(TABLE, _SCHEMA, _build_rows({9: 9}))
    definition = driver.target.describe_table(TABLE)
    try:
        await driver.load([row], mode, build_schema(**dict.fromkeys(row, "int64")), **fields)
    except Permanent as error:
        if error.code != "case-twin":
            raise
        driver.expect_rows({9: 9}, "a table that stops gets no rows")
    else:
        driver.expect_rows({1: 2, 9: 9}, "a name in another case stands for the user's table or column")
    assert driver.target.describe_table(TABLE) == definition, "the sink must not create a column beside its twin"


_CASES: dict[str, Callable[[SinkDriver], Awaitable[None]]] = {
    "late_run": _check_late_run,
    "outdated_replay": _check_outdated_replay,
    "generated_history": _check_generated_history,
    "mirror_default": _check_mirror_default,
    "keeping_mirror": _check_keeping_mirror,
    "absent_rows": _check_absent_rows,
    "soft_delete": _check_soft_delete,
    "removed_rows": _check_removed_rows,
    "marked_removal": _check_marked_removal,
    "held_deletes": _check_held_deletes,
    "erasure": _check_erasure,
    "empty_stream": _check_empty_stream,
    "shared_append": _check_shared_append,
    "shared_upsert": _check_shared_upsert,
    "foreign_rows": _check_foreign_rows,
    "foreign_removal": _check_foreign_removal,
    "required_removal": _check_required_removal,
    "other_columns": _check_other_columns,
    "replace_by_key": _check_replace_by_key,
    "replace_without_key": _check_replace_without_key,
    "added_column_upsert": functools.partial(_check_added_column, mode="upsert"),
    "added_column_replace": functools.partial(_check_added_column, mode="replace"),
    "added_column_default": _check_defaulted_column,
    "added_column_mirror": _check_added_column_in_mirror,
    "added_column_sites": _check_added_column_of_sites,
    "prepared_column": _check_prepared_column,
    "joined_column_upsert": functools.partial(_check_joined_column, mode="upsert"),
    "joined_column_append": functools.partial(_check_joined_column, mode="append"),
    "bookmarks": _check_bookmarks,
    "count": _check_count,
    "repair": _check_repair,
    "upsert_then_replace": _check_upsert_then_replace,
    "kept_definition": _check_kept_definition,
    "other_number_type_append": functools.partial(_check_other_number_type, mode="append"),
    "other_number_type_upsert": functools.partial(_check_other_number_type, mode="upsert"),
    "widened_flag_append": functools.partial(_check_widened_flag, mode="append"),
    "widened_flag_upsert": functools.partial(_check_widened_flag, mode="upsert"),
    "widened_time": _check_widened_time,
    "empty_text": _check_empty_text,
    "empty_text_in_user_table": _check_empty_text_in_user_table,
    "text_into_json": _check_text_into_json,
    "distinct_keys": _check_distinct_keys,
    "column_twin": _check_column_twin,
    "key_twin": _check_key_twin,
    "table_twin": _check_table_twin,
}
CASES = tuple(_CASES)
"""The names of all cases of `check_table_sink`, for use with `pytest.mark.parametrize`."""


async def check_table_sink(target: TableTarget, case: str) -> None:
    """Test that a sink which writes tables behaves like the built-in ones, in one case of the table suite.

    The sink must support the modes `"append"`, `"replace"` and `"upsert"`.

    Args:
        target: A new, empty database.
        case: One of the names in `CASES`.

    Raises:
        AssertionError: The sink breaks a rule, which the message names.

    """
    await _CASES[case](SinkDriver(target))
