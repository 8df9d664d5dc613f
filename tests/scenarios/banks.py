"""The same generated application on each kind of database. Its transactions keep the sum of all accounts.

An account is in `accounts` or `savings`. Its `number` stays, while its key `_id` changes.
"""

import abc
import contextlib
import itertools
import random
from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Mapping
from typing import Any

from pymongo import MongoClient
from pymongo.database import Database

from tests.plugins.databases import ScratchDatabase, connect_session

ACCOUNTS, BALANCE, NOTES = 200, 100, 12_000
TOTAL = ACCOUNTS * BALANCE
Rows = Counter[frozenset[tuple[str, Any]]]


def count_rows(rows: Iterable[Mapping[str, Any]]) -> Rows:
    """A missing field equals NULL."""
    return Counter(frozenset(item for item in row.items() if item[1] is not None) for row in rows)


def name_account_table(number: int) -> str:
    return ("accounts", "savings")[number % 2]


class Bank(abc.ABC):
    """A new database. `tables`: those that it has now."""

    url: str

    def __init__(self, chance: random.Random) -> None:
        self.chance, self.tables, self._ids = chance, list[str](), itertools.count(NOTES)

    def create_tables(self) -> None:
        for first in (0, 1):
            numbers = range(first, ACCOUNTS, 2)
            rows = [{"_id": n, "number": n, "balance": BALANCE, "photo": self.generate_text()} for n in numbers]
            self.create_table(name_account_table(first), rows)
        self.create_table("notes", [{"_id": n, "body": str(n), "mark0": n % 7} for n in range(NOTES)])

    def generate_text(self) -> str:
        """Half of the values are so large that PostgreSQL omits them from the log while they stay the same."""
        return self.chance.randbytes(self.chance.choice([4, 4000])).hex()

    def generate_changes(self, session: Any) -> None:
        chance = self.chance
        amount, note = chance.randrange(1, 50), chance.randrange(NOTES)
        for step in (amount, -amount):
            table = name_account_table(number := chance.randrange(ACCOUNTS))
            self.add_balance(session, table, number, step)
            if chance.random() < 0.2:
                self.change_key(session, table, number, next(self._ids) * chance.choice([1, -1]))
            if chance.random() < 0.1:
                self.set_photo(session, table, number, self.generate_text())
            self.delete_note(session, note + step)
        self.insert_note(session, next(self._ids), self.generate_text())

    @abc.abstractmethod
    def create_table(self, name: str, rows: list[dict[str, Any]]) -> None: ...
    @abc.abstractmethod
    def change_schema(self, step: int) -> None:
        """Add a field to the accounts, and rename one of the notes."""

    @abc.abstractmethod
    def commit_transactions(self) -> Generator[None]:
        """Open a connection, and yield after each transaction. A few are rolled back."""

    @abc.abstractmethod
    def read_table(self, name: str) -> Rows: ...
    @abc.abstractmethod
    def add_balance(self, session: Any, table: str, number: int, amount: int) -> None: ...
    @abc.abstractmethod
    def change_key(self, session: Any, table: str, number: int, key: int) -> None: ...
    @abc.abstractmethod
    def set_photo(self, session: Any, table: str, number: int, photo: str) -> None: ...
    @abc.abstractmethod
    def delete_note(self, session: Any, key: int) -> None: ...
    @abc.abstractmethod
    def insert_note(self, session: Any, key: int, body: str) -> None: ...


class SqlBank(Bank):
    """In PostgreSQL it also has `visits`, a table without a key."""

    def __init__(self, server: str, chance: random.Random) -> None:
        super().__init__(chance)
        self._base = ScratchDatabase(server)
        self.url = self._base.url
        if self.url.startswith("postgresql"):
            self._base.run("CREATE TABLE visits (number int)", "ALTER TABLE visits REPLICA IDENTITY FULL")
            self.tables.append("visits")

    def create_table(self, name: str, rows: list[dict[str, Any]]) -> None:
        columns = ", ".join(f"{field} {'int' if type(value) is int else 'text'}" for field, value in rows[0].items())
        values = ", ".join(str(tuple(row.values())) for row in rows)
        self._base.run(f"CREATE TABLE {name} ({columns}, PRIMARY KEY (_id))", f"INSERT INTO {name} VALUES {values}")
        self.tables.append(name)

    def change_schema(self, step: int) -> None:
        self._base.run(
            f"ALTER TABLE {name_account_table(step)} ADD kind{step} int {'DEFAULT 7' * (step % 3 != 2)}",
            f"ALTER TABLE notes RENAME COLUMN mark{step} TO mark{step + 1}",
        )

    def commit_transactions(self) -> Generator[None]:
        with connect_session(self.url) as session:
            while True:
                session.run("BEGIN")
                self.generate_changes(session)
                if "visits" in self.tables:
                    session.run(f"INSERT INTO visits VALUES ({self.chance.randrange(9)})")
                    number = self.chance.randrange(12)
                    session.run(
                        f"DELETE FROM visits WHERE ctid = (SELECT min(ctid) FROM visits WHERE number = {number})"
                    )
                session.run("ROLLBACK" if self.chance.random() < 0.1 else "COMMIT")
                yield

    def read_table(self, name: str) -> Rows:
        return count_rows(self._base.read_table(name))

    def add_balance(self, session: Any, table: str, number: int, amount: int) -> None:
        session.run(f"UPDATE {table} SET balance = balance + {amount} WHERE number = {number}")

    def change_key(self, session: Any, table: str, number: int, key: int) -> None:
        session.run(f"UPDATE {table} SET _id = {key} WHERE number = {number}")

    def set_photo(self, session: Any, table: str, number: int, photo: str) -> None:
        session.run(f"UPDATE {table} SET photo = '{photo}' WHERE number = {number}")

    def delete_note(self, session: Any, key: int) -> None:
        session.run(f"DELETE FROM notes WHERE _id = {key}")

    def insert_note(self, session: Any, key: int, body: str) -> None:
        session.run(f"INSERT INTO notes (_id, body) VALUES ({key}, '{body}')")


class MongoBank(Bank):
    def __init__(self, server: str, chance: random.Random) -> None:
        super().__init__(chance)
        self.url = f"{server}/bank?directConnection=true"

    @contextlib.contextmanager
    def _connect(self) -> Iterator[Database[dict[str, Any]]]:
        with MongoClient[dict[str, Any]](self.url) as client:
            yield client.bank

    def create_table(self, name: str, rows: list[dict[str, Any]]) -> None:
        with self._connect() as database:
            database[name].insert_many(rows)
        self.tables.append(name)

    def change_schema(self, step: int) -> None:
        with self._connect() as database:
            database[name_account_table(step)].update_many({}, {"$set": {f"kind{step}": 7}})
            database.notes.update_many({"_id": {"$mod": [20, 0]}}, {"$rename": {f"mark{step}": f"mark{step + 1}"}})

    def commit_transactions(self) -> Generator[None]:
        with self._connect() as database, database.client.start_session() as session:
            while True:
                session.start_transaction()
                self.generate_changes(session)
                (session.abort_transaction if self.chance.random() < 0.1 else session.commit_transaction)()
                yield

    def read_table(self, name: str) -> Rows:
        with self._connect() as database:
            return count_rows(database[name].find())

    def add_balance(self, session: Any, table: str, number: int, amount: int) -> None:
        session.client.bank[table].update_one({"number": number}, {"$inc": {"balance": amount}}, session=session)

    def change_key(self, session: Any, table: str, number: int, key: int) -> None:
        old = session.client.bank[table].find_one_and_delete({"number": number}, session=session)
        session.client.bank[table].insert_one({**old, "_id": key}, session=session)

    def set_photo(self, session: Any, table: str, number: int, photo: str) -> None:
        session.client.bank[table].update_one({"number": number}, {"$set": {"photo": photo}}, session=session)

    def delete_note(self, session: Any, key: int) -> None:
        session.client.bank.notes.delete_one({"_id": key}, session=session)

    def insert_note(self, session: Any, key: int, body: str) -> None:
        session.client.bank.notes.insert_one({"_id": key, "body": body}, session=session)
