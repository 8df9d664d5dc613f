"""The events of a case. Each changes the source or the task, runs it, and compares the sink with the model."""

import contextlib
import dataclasses
import itertools
import random
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from collect_node import ProblemError, Unconfirmed
from collect_node.plugin import Record
from tests.combinations.cases import Case
from tests.combinations.driver import TaskDriver, build_merge_sections, build_spec, build_target_sections
from tests.combinations.mesh import Mesh, poll
from tests.combinations.model import BAD_PRICE, Model
from tests.combinations.outcomes import find_refusal, has_neighbor, is_allowed_stop
from tests.combinations.sinks import TWIN, SinkTable
from tests.combinations.sources import FLAG, NEIGHBOR, SOURCES, TABLE, TWIN_TABLE, ServerTable, Setup, format_create
from tests.combinations.transforms import TRANSFORMS

SECRET = "confidential"
"""Every value that a case masks contains this word."""
Rows = Counter[frozenset[tuple[str, Any]]]
_numbers = itertools.count(1)


def count_rows(rows: Iterable[Record]) -> Rows:
    """A column that is NULL equals one that is missing."""
    return Counter(frozenset((name, value) for name, value in row.items() if value is not None) for row in rows)


def describe_difference(expected: Rows, stored: Rows) -> str:
    """List the rows that differ. Of two rows with the same code, show only the values that differ."""
    missing = [*map(dict, (expected - stored).elements())]
    lines = []
    for row in map(dict, (stored - expected).elements()):
        if twin := next((other for other in missing if other["code"] == row.get("code")), None):
            missing.remove(twin)
            values = [dict(first.items() - second.items()) for first, second in ((row, twin), (twin, row))]
            lines.append(f"changed: {row['code']:.16} has {values[0]} instead of {values[1]}")
        else:
            lines.append(f"unexpected: {dict(sorted(row.items()))}")
    return "\n".join([*lines, *(f"missing: {dict(sorted(row.items()))}" for row in missing)])


class History:
    """Call `begin`, `change_rows` while the nodes are down, `resume` and `close`. The case is the seed of all rows."""

    def __init__(self, case: Case, mesh: Mesh, servers: Callable[[str], Any], driver: type[TaskDriver]) -> None:
        self.case = case
        self.step = "set up"
        self._mesh = mesh
        self._servers = servers
        self._driver = driver
        self._chance = random.Random(str(case))
        self._serials = itertools.count(1)
        self._marker = SECRET if case.transform == "mask" else "public"
        self._model = Model(case)
        self._stored = Rows()
        """What the sink held after the last step."""
        self._neighbors = 0
        self._table = TABLE
        """The name that the copy must have."""
        self._is_running = False

    # ---- the course of a history

    def begin(self) -> None:
        """Submit the task, and play the first half of the events."""
        self._create_task()
        self.step = "submit"
        refusal = find_refusal(self.case)
        try:
            self._task.submit()
        except ProblemError as error:
            if not (refusal and re.search(refusal.message, str(error))):
                raise AssertionError(f"it is refused: {error}") from None
            return
        self._is_running = True
        assert refusal is None, f"it is accepted, although {refusal.reason}"
        self.step = "load"
        if self._check_run():
            self._play_events(self.case.events[::2])
        else:
            self._task.delete()
            self._is_running = False

    def change_rows_unseen(self) -> None:
        if self._is_running:
            self.step = "restart"
            self._change_rows()

    def resume(self) -> None:
        """Catch up after the restart, and play the other events."""
        if self._is_running:
            self._run()
            self._play_events(self.case.events[1::2])
            if self.case.swaps_unique_values:
                self._play_events(["swap_unique_values"])
            if self.case.lists_keys:
                self._play_events(["lose_rows_for_a_run"])
            self.step = "end"
            self._sink.check_definition()
            self._check_secrecy()

    def close(self) -> None:
        self._model.db.close()
        if self._is_running:
            self._is_running = False
            self._task.delete()

    def _create_task(self) -> None:
        case = self.case
        source = SOURCES[case.source]
        folder = self._mesh.root / f"case-{next(_numbers)}"
        folder.mkdir()
        setup = Setup(
            server=source.server and self._servers(source.server),
            folder=folder,
            has_key=case.has_key,
            logs_old_rows=case.follows_log and case.key in ("no-key", "other-key"),
            is_incremental=case.has_cursor,
            reads_all_tables=case.scope != "one-table",
        )
        self._source = source.create_table(source.plugin, setup)
        self._sink = SinkTable(case, self._servers, folder)
        inserts = [self._format_insert(qty) for qty in (1, 2, 3, *range(11, 20))]
        self._change_source(*inserts)
        if case.scope == "many-tables":
            copies = [f"CREATE TABLE other{number} AS SELECT * FROM {TABLE}" for number in range(5)]
            self._source.apply_change(copies, [])
        if has_neighbor(case):
            self._add_neighbor_row()
        self._model.run()
        self._first_rows = self._model.read_copy()
        key = self._model.choose_key()
        if case.table == "user-table":
            self._sink.create_table(self._model.read_copy()[0], key)
        self._model.start_over()
        spec = build_spec(case, self._source.locate_table(), self._sink.locate_table(), key)
        if case.merges_tables:
            copy = [format_create(setup, TWIN_TABLE), f"INSERT INTO {TWIN_TABLE} SELECT * FROM {TABLE}"]
            self._source.apply_change(copy, [])
            spec |= build_merge_sections(spec["source"])
        elif case.has_targets:
            (twin_folder := folder.with_name(f"{folder.name}-twin")).mkdir()
            twin = source.create_table(source.plugin, dataclasses.replace(setup, folder=twin_folder))
            twin.apply_change(inserts, self._model.read_source())
            spec |= build_target_sections(spec["source"], twin.locate_table())
        if case.route == "one-result":
            spec["targets"]["one_result"] = True
        self._task = self._driver(case, self._mesh, {"name": folder.name, **spec})

    def _play_events(self, events: Iterable[str]) -> None:
        for event in events:
            self.step = event
            getattr(self, event)()

    # ---- the checks

    def _run(self) -> bool:
        """Run the task and check the outcome. Returns False if the table has stopped."""
        self._task.start_run()
        return self._check_run()

    def _check_run(self) -> bool:
        if self.case.mode != "continuous":
            self._task.wait_for_run()
        self._model.db.execute("SAVEPOINT run")
        cursor = self._model.cursor
        expected = self._model.predict_run()
        stop = self._wait_for_outcome(expected)
        if stop:
            self._model.db.execute("ROLLBACK TO run")
            self._model.cursor = cursor
        self._model.db.execute("RELEASE run")
        if stop and has_neighbor(self.case):
            self._check_neighbor()
        if self.case.has_targets:
            self._check_twin()
        return not stop

    def _check_twin(self) -> None:
        """Only an edit of the task changes the rows of the other target."""
        wanted = count_rows(row | self._model.constants for row in self._first_rows)
        stored = count_rows(self._sink.read_rows(target=TWIN))
        assert stored == wanted, f"the other target has changed\n{describe_difference(wanted, stored)}"

    def _add_neighbor_row(self) -> None:
        self._neighbors += 1
        number = self._neighbors
        row = {"id": number, "code": f"n{number}", "qty": 15, "price": "1", "version": number}
        self._source.add_neighbor_row(row | {"email": "a@b", "note": "n", "city": "Ulm"}, is_first=number == 1)

    def _check_neighbor(self) -> None:
        """A row that comes after the stop must arrive."""
        self._add_neighbor_row()
        self._task.start_run()

        def has_arrived() -> bool:
            with contextlib.suppress(Exception):  # the task may just be creating the table
                return len(self._sink.read_rows(NEIGHBOR)) == self._neighbors
            return False

        assert poll(has_arrived), f"the other table stands still too: {self._task.find_stop()}"
        if self.case.mode != "continuous":
            self._task.wait_for_run()

    def _wait_for_restart(self) -> None:
        """A task that has gone on without a table loads it again by itself."""
        if self.case.mode == "continuous" and has_neighbor(self.case):
            poll(lambda: not self._task.find_stop())

    def _wait_for_outcome(self, expected: list[Record] | None) -> str:
        """Return the reason of an allowed stop, or "" if the sink has the rows. Without any, the table must stop."""
        wanted = None if expected is None else count_rows(expected)
        is_delayed = self.case.route == "site" or self.case.mode == "continuous"

        def has_outcome() -> bool:
            with contextlib.suppress(Exception):  # the task may just be replacing the table
                return count_rows(self._sink.read_rows(self._table)) == wanted or bool(self._task.find_stop())
            return False

        if is_delayed:
            poll(has_outcome)
        stop = self._task.find_stop()
        stored = count_rows(self._sink.read_rows(self._table))

        # Two runs of a site may have the same rows. While the second replaces the first, MongoDB shows both.
        may_show_two_runs = self.case.route == "site" and self.case.sink == "mongodb"
        if may_show_two_runs and not stop and stored != wanted:
            poll(has_outcome)
            stored = count_rows(self._sink.read_rows(self._table))

        if stop:
            assert is_allowed_stop(self.case, self.step, stop), f"it has stopped: {stop}"
            # One changed document does not show that a field is gone, so it may be stored before the stop.
            is_partial = self.case.source == "mongodb-changes" and stored.total() == self._stored.total()
            is_right = stored <= self._stored | wanted if wanted and is_partial else stored == self._stored
            assert is_right, f"it has stopped, but\n{describe_difference(self._stored, stored)}"
        else:
            assert wanted is not None, "it goes on, although a name has no match"
            assert stored == wanted, f"the sink differs from the model\n{describe_difference(wanted, stored)}"
        self._stored = stored
        return stop

    def _check_secrecy(self) -> None:
        if self._marker == SECRET:
            leak = re.search(f".{{0,200}}{SECRET}.{{0,50}}", self._task.describe_task())
            assert not leak, f"a masked value is shown: {leak[0]}"

    # ---- changes of rows

    def _change_source(self, *statements: str) -> None:
        """A log has each change. Other tasks see only the result."""
        for statement in statements:
            self._model.change_source(statement)
            if self.case.follows_log:
                self._model.predict_run()
        self._source.apply_change(statements, self._model.read_source())

    def _format_insert(self, qty: int, price: str = "", key: int = 0) -> str:
        serial = next(self._serials)
        code = f"{self._marker}-{serial}"
        row = {"id": key or serial, "code": code, "qty": qty, "price": price or str(serial), "version": serial}
        row |= {"email": f"{code}@example.org", "note": f"é {serial}", "city": "Köln"}
        names = [name for name in row if name in self._model.list_source_columns()]
        return f"INSERT INTO {TABLE} ({', '.join(names)}) VALUES ({', '.join(repr(row[name]) for name in names)})"

    def _format_update(self, key: int, assignment: str) -> str:
        return f"UPDATE {TABLE} SET {assignment}, version = {next(self._serials)} WHERE id = {key}"

    def _pick_rows(self, count: int) -> list[Record]:
        """Pick rows that all transforms let through."""
        return self._chance.sample([row for row in self._model.read_source() if row["qty"] >= 10], count)

    def _change_rows(self) -> None:
        """Insert, update and delete rows, move them out of the filter and into it, and change both keys."""
        updated, leaving, deleted, replaced, moved, recoded = (row["id"] for row in self._pick_rows(6))
        entering = min(self._model.read_source(), key=lambda row: row["qty"])["id"]
        changes = [
            [self._format_insert(12), self._format_insert(13), self._format_insert(4)],
            [self._format_update(updated, "qty = qty + 1"), self._format_update(updated, "note = NULL")],
            [self._format_update(leaving, "qty = 5"), self._format_update(entering, "qty = 15")],
            [f"DELETE FROM {TABLE} WHERE id = {deleted}"],
            [f"DELETE FROM {TABLE} WHERE id = {replaced}", self._format_insert(14, key=replaced)],
            [self._format_update(moved, f"id = {next(self._serials)}")],
            [self._format_update(recoded, f"code = '{self._marker}-{next(self._serials)}'")],
        ]
        self._chance.shuffle(changes)
        self._change_source(*itertools.chain(*changes))

    def _touch_rows(self, assignment: str = "qty = qty + 1") -> None:
        """Update a row. Also update those at the cursor, since a run may or may not write them again."""
        [picked] = self._pick_rows(1)
        rows = [row for row in self._model.read_source() if row["version"] >= self._model.cursor or row == picked]
        self._change_source(*(self._format_update(row["id"], assignment) for row in rows))

    def _add_bad_rows(self) -> None:
        """Insert one bad row and spoil another, let the task run, and check the dead letters."""
        [spoiled, good] = self._pick_rows(2)
        statements = [self._format_insert(12, BAD_PRICE), self._format_update(good["id"], "qty = qty + 1")]
        if self.case.has_key:
            statements.insert(0, self._format_update(spoiled["id"], f"price = '{BAD_PRICE}'"))
        self._change_source(*statements)
        self._run()
        count = len(statements) - 1
        assert poll(lambda: len(self._task.list_dead_letters()) >= count), "a bad row is lost without a dead letter"
        self._check_secrecy()

    def _correct_bad_rows(self, price: int) -> None:
        keys = [row["id"] for row in self._model.read_source() if row["price"] == BAD_PRICE]
        self._change_source(*(self._format_update(key, f"price = '{price}'") for key in keys))

    @contextlib.contextmanager
    def _rename_column(self, old: str, new: str) -> Iterator[None]:
        self._change_source(f"ALTER TABLE {TABLE} RENAME COLUMN {old} TO {new}")
        yield
        self._change_source(f"ALTER TABLE {TABLE} RENAME COLUMN {new} TO {old}")

    # ---- the events

    def truncate(self) -> None:
        self._change_source(f"TRUNCATE TABLE {TABLE}")
        self._run()
        self._change_source(*(self._format_insert(qty) for qty in (1, 2, *range(11, 20))))
        assert self._run()

    def add_column(self) -> None:
        """The new column is a copy of one that the task may mask."""
        self._change_source(f"ALTER TABLE {TABLE} ADD COLUMN contact text")
        self._touch_rows("contact = email")
        self._run()

    def drop_column(self) -> None:
        self._change_source(f"ALTER TABLE {TABLE} DROP COLUMN city")
        self._touch_rows()
        self._run()

    def rename_column(self) -> None:
        """Rename a column that the task may mask, and undo that."""
        with self._rename_column("email", "mail"):
            self._touch_rows()
            new_rows = sum(row["version"] > self._model.cursor for row in self._model.read_source())
            goes_on = self._run()
            if goes_on and self.case.has_cursor and TRANSFORMS[self.case.transform].hides:
                self._check_rename_warning(new_rows)
            self._check_secrecy()
        if not goes_on:
            self._source.withdraw_last_file()  # no run gets past it
        self._touch_rows()
        self._wait_for_restart()
        if not self._run():
            self._confirm_rename()

    def _check_rename_warning(self, new_rows: int) -> None:
        """A mask holds the new column back. With `keep`, a run goes on only if each shard has one record."""
        is_kept = self.case.transform == "keep"
        assert not (is_kept and self.case.kind == "file" and new_rows > 1), "it goes on, although a name has no match"
        wanted = "has a new field instead" if is_kept else "held back: (contact, )?mail"
        warnings = self._task.fetch_task().warnings
        assert re.search(wanted, "\n".join(warnings)), f"it goes on without the right warning: {warnings}"

    def _confirm_rename(self) -> None:
        """The task has seen the column under a name that `keep` hides, so the way back may expose hidden values.

        Only a log tells it that the column was renamed.
        """
        may_expose = self.case.transform == "keep" and self.case.follows_log
        stop = self._task.find_stop()
        assert may_expose, f"the table stays stopped: {stop}"
        assert "may be exposed" in stop, f"the table stays stopped: {stop}"
        self._task.refresh()
        self._model.start_over()
        poll(lambda: not self._task.find_stop())
        assert self._check_run(), "a full refresh does not start the table again"

    def widen_column(self) -> None:
        self._source.widen_column("qty")
        self._touch_rows("qty = 5000000000")
        self._run()

    def widen_flag(self) -> None:
        """A column of booleans gets a 2. Its true and false may then be stored as 1 and 0."""
        self._change_source(f"ALTER TABLE {TABLE} ADD COLUMN {FLAG} boolean")
        self._touch_rows(f"{FLAG} = true")
        self._touch_rows(f"{FLAG} = (id % 2 = 0)")
        assert self._run()
        self._touch_rows(f"{FLAG} = 2")
        assert self._run()

    def omit_cursor(self) -> None:
        """A row without a cursor value is inserted and changed, and gets a value in the end."""
        key = next(self._serials)
        update = f"UPDATE {TABLE} SET qty = qty + 1, version = NULL WHERE id = {key}"
        self._change_source(self._format_insert(12, key=key), update)
        assert self._run()
        self._change_source(update)
        assert self._run()
        self._change_source(self._format_update(key, "qty = qty + 1"))
        assert self._run()

    def migrate(self) -> None:
        """Change the table in ways that the log has no rows for, directly between changes of rows."""
        self._touch_rows()
        self._source.tighten_table()
        self._change_source(f"ALTER TABLE {TABLE} ADD COLUMN stock integer NOT NULL DEFAULT 3")
        self._touch_rows("stock = 4")
        assert self._run()

    def rename_table(self) -> None:
        """The copy follows, or it stays. A task that hides fields does not copy the table under its new name."""
        self._source.rename_table(TABLE, "goods")
        self._table = "goods" if self.case.renames_copy else TABLE
        self._run()
        self._table = TABLE
        if TRANSFORMS[self.case.transform].hides:
            assert not self._sink.read_rows("goods"), "a new table is not held back"
        self._source.rename_table("goods", TABLE)
        self._touch_rows()
        assert self._run(), "the table stays stopped"

    def add_bad_input(self) -> None:
        """The user first retries the partial run, which must not change the sink, and then corrects the source."""
        self._add_bad_rows()
        has_stopped = bool(self._task.find_stop())
        with contextlib.suppress(ProblemError):
            self._task.retry()
            # These sinks would not show a repeated run. `test_batches` retries tasks that append all their rows.
            assert has_stopped, "a run with only rejected rows is retried"
        self._wait_for_outcome(self._model.read_copy())
        self._correct_bad_rows(7)
        self._run()
        self._task.discard_dead_letters()

    def edit_task(self) -> None:
        self._source.drop_old_versions(self._model.read_source())
        self._add_transform()

    def _add_transform(self) -> None:
        """This edit makes the task read all rows again."""
        edition = next(self._serials)
        step = {"plugin": "fields", "set": {"edition": edition}}
        self._task.edit(transform=[*self._task.spec["transform"], step], limits={})
        self._model.constants["edition"] = edition
        self._model.edit_transforms()
        self._run()

    def edit_running_task(self) -> None:
        """A rate limit keeps the run going until the edit lifts it."""
        self._task.edit(limits={"rate": "2/s", "batch_records": 1})
        self._change_rows()
        self._source.drop_old_versions(self._model.read_source())
        self._task.start_run()
        assert poll(lambda: self._task.fetch_task().state != "pending")
        self._add_transform()

    def replay(self) -> None:
        """Correct the dead letters and the source alike."""
        self._add_bad_rows()
        self._task.replay(7, yes=True)
        self._model.replay(7)
        self._wait_for_outcome(self._model.read_copy())
        self._change_source(f"UPDATE {TABLE} SET price = '7' WHERE price = '{BAD_PRICE}'")

    def replay_late(self) -> None:
        """Replay dead letters whose rows have a later version by now. That version stays, or the node asks."""
        self._add_bad_rows()
        self._correct_bad_rows(7)
        self._run()
        with contextlib.suppress(Unconfirmed):
            self._task.replay(8, yes=False)
        if self.case.route == "site":  # a later row shows that the replay is delivered, and its refusals are back
            self._change_source(self._format_insert(12))
            self._run()
        self._wait_for_outcome(self._model.read_copy())
        self._task.discard_dead_letters()

    def delete_unlogged(self) -> None:
        """A publication leaves out a delete, or a reorganised partition has no place for a row."""
        assert isinstance(self._source, ServerTable)
        [deleted] = self._pick_rows(1)
        self._source.delete_unlogged(deleted["id"], [row["id"] for row in self._model.read_source()], self._run)
        self._model.change_source(f"DELETE FROM {TABLE} WHERE id = {deleted['id']}")
        assert self._run()

    def empty_sink(self) -> None:
        """Somebody empties the mirror, while the source is quiet."""
        self._sink.delete_rows()
        assert self._run()

    def swap_unique_values(self) -> None:
        """Two rows exchange their values under a unique index that the user has added to the mirror."""
        self._sink.add_unique_index(
            next(name for name, value in self._model.list_columns().items() if value == "version")
        )
        first, second = self._pick_rows(2)
        steps = ((first, next(self._serials)), (second, first["version"]), (first, second["version"]))
        self._change_source(*(f"UPDATE {TABLE} SET version = {value} WHERE id = {row['id']}" for row, value in steps))
        assert self._run()

    def lose_rows_for_a_run(self) -> None:
        """The source lacks most of its rows for one run, and gets them back with their old versions."""
        lowest = next(self._serials)
        inserts = [self._format_insert(15) for _ in range(60)]
        is_lost = f"version BETWEEN {lowest} AND {next(self._serials)}"
        self._change_source(*inserts, self._format_insert(15))
        assert self._run()

        self._change_source(f"DELETE FROM {TABLE} WHERE {is_lost}")
        assert self._run()
        self._change_source(*inserts)
        assert self._run()

    def repair(self) -> None:
        """Damage the sink, and change the source so that no cursor shows it."""
        prices = Counter(row["price"] for row in self._model.read_copy())
        rows = [row for row in self._model.read_source() if row["qty"] >= 10 and prices[int(row["price"])] == 1]
        if self._sink.damage_row(price := int(rows[0]["price"])):
            self._model.damage_row(price)
        changed, deleted = (row["id"] for row in rows[-2:])
        self._change_source(
            f"UPDATE {TABLE} SET qty = qty + 1 WHERE id = {changed}", f"DELETE FROM {TABLE} WHERE id = {deleted}"
        )
        self._task.repair()
        self._model.run(reads_all=True)
        self._wait_for_outcome(self._model.read_copy())
