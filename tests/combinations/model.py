"""Says what the sink must hold, in plain SQL on SQLite. It shares no code with the node."""

import hmac
import json
import sqlite3

from collect_node.plugin import Record
from tests.combinations.cases import Case
from tests.combinations.sources import COLUMNS, SOURCES, TABLE, to_sqlite
from tests.combinations.transforms import MASK_KEY, TRANSFORMS

BAD_PRICE = "oops"
"""The sink stores prices as integers, so a row with this one becomes a dead letter."""


def _hash_text(text: str | None) -> str | None:
    return None if text is None else hmac.digest(MASK_KEY.encode(), text.encode(), "sha256").hex()


def _has_values(row: str, wanted: str) -> bool:
    stored = json.loads(row)
    return all(stored.get(name) == value for name, value in json.loads(wanted).items())


class Model:
    """The table `items` is the source. The table `copy` has the rows of the sink, as JSON.

    `constants`: the columns that an edit of the task has added. `cursor`: the highest version that a run has read.
    """

    def __init__(self, case: Case) -> None:
        self._case = case
        self._held_rows = 0
        self._transform = TRANSFORMS[case.transform]
        self._has_documents = SOURCES[case.source].key_column == "_id"
        self.constants: dict[str, int] = {}
        self.cursor = 0
        self.db = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        self.db.row_factory = sqlite3.Row
        self.db.create_function("hmac", 1, _hash_text)
        self.db.create_function("has_values", 2, _has_values)
        self.db.execute(f"CREATE TABLE {TABLE} ({', '.join(COLUMNS)})")
        self.db.execute("CREATE TABLE copy (key UNIQUE, row, is_deleted DEFAULT false)")

    def change_source(self, statement: str) -> None:
        self.db.execute(to_sqlite(statement))

    def read_source(self) -> list[Record]:
        return [*map(dict, self.db.execute(f"SELECT * FROM {TABLE}"))]

    def list_source_columns(self) -> list[str]:
        return [column[0] for column in self.db.execute(f"SELECT * FROM {TABLE}").description]

    def list_columns(self) -> dict[str, str]:
        """Return the expression of each column of the sink."""
        transform = self._transform
        names = [name for name in self.list_source_columns() if name in COLUMNS or not transform.hides]
        columns = {name: name for name in transform.only or names if name not in transform.omits}
        columns |= {"ref": "'k' || id"} if self._case.key == "transformed-key" else {}
        columns |= {name: str(value) for name, value in self.constants.items()}
        return {**columns, **transform.select, "price": "CAST(price AS integer)"}

    def choose_key(self) -> str:
        """Return the name of the key in the sink."""
        primary = "item_id" if "item_id" in self._transform.select else "id"
        primary = "_id" if self._has_documents else primary
        return {"primary-key": primary, "other-key": "code", "transformed-key": "ref"}.get(self._case.key, "")

    def run(self, *, reads_all: bool = False) -> None:
        """Do what a run of the task does. Raises OperationalError if a transform names a column that is gone."""
        case = self._case
        columns = self.list_columns()
        self.db.execute("DROP TABLE IF EXISTS input")
        self.db.execute(f"""
            CREATE TABLE input AS SELECT
                {(columns | {"_id": "id", "": "NULL"})[self.choose_key()]} AS key,
                json_object({", ".join(f"'{name}', {value}" for name, value in columns.items())}) AS row,
                coalesce({self._transform.where}, false) AS is_selected,
                price = '{BAD_PRICE}' AS is_bad
            FROM {self._select_source()}
            WHERE version IS NULL OR version > {self.cursor if case.has_cursor and not reads_all else 0}
        """)
        self._remove_rows(reads_all=reads_all)
        # A repair writes no row that is right, so such a row keeps the value of a dropped column.
        # Documents and APIs have no columns to drop: a field that they lack must be NULL in the sink.
        if reads_all and not self._has_documents and case.kind != "api":
            is_right = "key = input.key AND has_values(row, input.row) AND NOT is_deleted"
            self.db.execute(f"DELETE FROM input WHERE EXISTS (SELECT * FROM copy WHERE {is_right})")
        self.db.execute("REPLACE INTO copy (key, row) SELECT key, row FROM input WHERE is_selected AND NOT is_bad")
        if case.lists_keys:
            self._remove_missing_keys()
        [self.cursor] = self.db.execute(f"SELECT max(coalesce(max(version), 0), {self.cursor}) FROM {TABLE}").fetchone()

    def _select_source(self) -> str:
        """A changed record may lack a field that the task names. No schema says that the field is gone."""
        lacks_field = self._case.reads_changed_documents and "email" not in self.list_source_columns()
        return f"(SELECT *, NULL AS email FROM {TABLE})" if lacks_field else TABLE

    def _remove_rows(self, *, reads_all: bool) -> None:
        """A cursor shows only the rows that leave the filter. A full run with dead letters removes nothing by key."""
        case = self._case
        policy = case.deleted_rows
        is_gone = "key NOT IN (SELECT key FROM input WHERE is_selected)"
        if case.has_cursor:
            policy = "delete" if case.on_delete == "default" else case.on_delete
            if not reads_all or case.on_delete == "default":
                is_gone = "key IN (SELECT key FROM input WHERE NOT is_selected)"
        elif not case.has_key:
            policy = "delete"
            is_gone = "true"
        elif not case.follows_log:
            is_gone += " AND NOT EXISTS (SELECT * FROM input WHERE is_selected AND is_bad)"
        if policy == "delete":
            self.db.execute(f"DELETE FROM copy WHERE {is_gone}")
        elif policy == "soft_delete" or case.follows_log:
            self.db.execute(f"UPDATE copy SET is_deleted = true WHERE {is_gone}")

    def _remove_missing_keys(self) -> None:
        """The filter does not apply to the list of keys. If all rows or most of 50 are missing, deletes wait."""
        keys = f"SELECT {(self.list_columns() | {'_id': 'id'})[self.choose_key()]} FROM {self._select_source()}"
        action = "DELETE FROM copy" if self._case.on_delete == "delete" else "UPDATE copy SET is_deleted = true"
        counts = f"SELECT total(key NOT IN ({keys})), count(*) FROM copy WHERE NOT is_deleted"
        missing, stored = self.db.execute(counts).fetchone()
        if 2 * missing < self._held_rows:
            self._held_rows = 0
        if missing == stored or 2 * missing >= stored >= 50:
            self._held_rows = max(self._held_rows, missing)
        if not self._held_rows:
            self.db.execute(f"{action} WHERE key NOT IN ({keys})")

    def predict_run(self) -> list[Record] | None:
        """Run the task, and return the rows of the sink. None: a name has no match, so the table must stop."""
        try:
            self.run()
        except sqlite3.OperationalError as error:
            if "no such column" not in str(error):
                raise
            return None
        return self.read_copy()

    def replay(self, price: int) -> None:
        """Store the rows that the last run has rejected, with this price."""
        corrected = f"json_set(row, '$.price', {price})"
        self.db.execute(f"REPLACE INTO copy (key, row) SELECT key, {corrected} FROM input WHERE is_selected AND is_bad")

    def damage_row(self, price: int) -> None:
        is_chosen = f"json_extract(row, '$.price') = {price}"
        self.db.execute(f"UPDATE copy SET row = json_set(row, '$.price', -1) WHERE {is_chosen}")

    def edit_transforms(self) -> None:
        """A stated upsert keeps its rows, unless it hides columns or must equal its source."""
        case = self._case
        keeps_rows = case.states_key and (case.has_cursor or case.on_delete != "delete")
        if not keeps_rows or case.follows_log or case.route == "site" or self._transform.hides:
            self.start_over()
        self.cursor = 0

    def start_over(self) -> None:
        """Empty the sink. An upsert into MongoDB only writes the rows again, as its documentation says."""
        case = self._case
        if case.sink != "mongodb" or case.follows_log or not case.has_key:
            self.db.execute("DELETE FROM copy")
        elif case.route == "site":  # its new load is complete, so `on_delete` applies to the rows that it lacks
            if case.on_delete == "delete":
                self.db.execute("DELETE FROM copy")
            elif case.on_delete == "soft_delete":
                self.db.execute("UPDATE copy SET is_deleted = true")
        self.cursor = 0

    def read_copy(self) -> list[Record]:
        rows = self.db.execute("SELECT row, is_deleted FROM copy")
        return [{**json.loads(row), "is_deleted": bool(is_deleted)} for row, is_deleted in rows]
