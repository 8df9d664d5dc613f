"""Maps types and values to columns and back. A type that a database cannot hold exactly is stored as text."""

import datetime as dt
from collections.abc import Callable, Generator, Sequence
from decimal import Decimal
from typing import Any

import sqlalchemy as sa
from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.exact_json import from_json, to_json
from collect_node._data.values import build_converter, to_json_value
from collect_node.plugin import Field, JsonText, Permanent, Record, Schema, Type
from plugins.shared.records.mysql_json import respell_numbers

MAX_KEY_LENGTH = 250
"""Characters of all texts of a primary key. Firebird's smallest page allows 253."""
_MAX_VARCHAR = 255
"""Longer texts get a large object, because a row of Firebird has at most 64 KB."""
_DECLARATIONS = {
    "firebird": {
        "varchar": "VARCHAR({}) CHARACTER SET UTF8",
        "text": "BLOB SUB_TYPE TEXT CHARACTER SET UTF8",
        "float64": "DOUBLE PRECISION",
        "datetime": "TIMESTAMP",
        "time": "TIME",
    },
    "mssql": {
        "varchar": "NVARCHAR({}) COLLATE Latin1_General_100_BIN2",
        "text": "NVARCHAR(max)",
        "binary": "VARBINARY(max)",
        "date": "DATE",
        "datetime": "DATETIME2(6)",
        "time": "TIME(6)",
        "timestamp": "DATETIMEOFFSET(6)",
    },
    "oracle": {"text": "NCLOB", "varchar": "NVARCHAR2({})", "float64": "BINARY_DOUBLE", "datetime": "TIMESTAMP(6)"},
}
"""Where SQLAlchemy's own choice would lose characters or digits. Other databases store times as text."""
_MAX_DIGITS = {"firebird": 18, "sqlite": 0}


class _PlainBinary(sa.types.UserDefinedType[bytes]):
    """Passes bytes to the driver as they are. The type of Firebird's dialect fails on None."""

    cache_ok = True


class _JsonAsText(sa.types.UserDefinedType[str]):
    """Passes JSON as text. Once it is decoded, long numbers are rounded, and the string "1" looks like a document."""

    cache_ok = True

    def column_expression(self, colexpr: sa.ColumnElement[str]) -> sa.ColumnElement[str]:
        return sa.cast(colexpr, sa.UnicodeText())

    def bind_processor(self, dialect: sa.Dialect) -> Callable[[str | None], str | None] | None:
        return (lambda text: text and respell_numbers(text)) if get_system(dialect) == "mysql" else None


class _JsonbAsText(_JsonAsText):
    """The `jsonb` of PostgreSQL."""

    cache_ok = True


_PORTABLE_TYPES: dict[str, Any] = {
    "boolean": sa.Boolean(), "int64": sa.BigInteger(), "float64": sa.Double(), "date": sa.Date(),
    "binary": sa.LargeBinary(), "text": sa.UnicodeText(),
}  # fmt: skip
_KINDS: Sequence[tuple[Any, str]] = (
    (sa.Boolean, "boolean"), (sa.Integer, "int64"), (sa.Float, "float64"), (sa.Date, "date"), (sa.Time, "time"),
    (sa.Uuid, "uuid"), (_JsonAsText, "json"), ((sa.LargeBinary, sa.BINARY, sa.VARBINARY), "binary"),
)  # fmt: skip
_COARSE_TIMES = {("mssql", "DATETIME"): 10_000, ("mssql", "SMALLDATETIME"): 60 * 10**6, ("oracle", "DATE"): 10**6}
_JSON_KINDS = ("json", *types.NESTED_KINDS)
_BINARY_JSON = {
    ("postgresql", _JsonbAsText.__name__),
    *((system, _JsonAsText.__name__) for system in ("mssql", "mysql", "oracle")),
}
"""The columns that store JSON parsed."""


def adjust_column(column: sa.Column[Any], dialect: sa.Dialect) -> None:
    """Change how SQLAlchemy passes the values of a reflected column."""
    if isinstance(column.type, sa.Numeric | sa.Float):  # otherwise it rounds some values
        column.type.asdecimal = not isinstance(column.type, sa.Float) and dialect.name != "sqlite"
    elif isinstance(column.type, sa.String):  # otherwise it names the collation in a CAST, which Firebird refuses
        column.type.collation = None
    elif isinstance(column.type, sa.JSON):
        column.type = _JsonbAsText() if type(column.type).__name__ == "JSONB" else _JsonAsText()
    elif type(column.type).__name__ == "FBBIGINT":  # otherwise it casts parameters to 32 bits
        column.type = sa.BigInteger()
    elif type(column.type).__name__ == "FBBLOB":
        column.type = _PlainBinary()


def get_system(dialect: sa.Dialect) -> str:
    return dialect.name.partition(".")[0]


def describe_column(column: sa.Column[Any], system: str) -> Field:
    """Return the field of a reflected column. A type that we do not know is text."""
    native = column.type
    name = type(column.type).__name__
    own = Type(next((kind for classes, kind in _KINDS if isinstance(native, classes)), "text"))
    if name.endswith("INT128") or (system == "oracle" and own == types.INT64):  # Oracle's INTEGER has 38 digits
        own = types.DECIMAL
    elif isinstance(native, sa.Numeric) and own != types.FLOAT64:
        own = _describe_decimal(native.precision, native.scale, system)
    elif name.endswith("MONEY"):
        own = Type("decimal", 19, 4)
    elif isinstance(native, sa.DateTime):
        own = Type("timestamp" if native.timezone or name == "DATETIMEOFFSET" else "datetime")
    elif own == types.TEXT and (name.upper().endswith(("RAW", "BINARY")) or (system, name) == ("mssql", "TIMESTAMP")):
        own = Type("binary")  # SQL Server's TIMESTAMP is a row version, not a time
    elif own == types.TEXT and isinstance(native, sa.String):
        own = Type("text", length=native.length or None)
    return Field(str(column.name), own, bool(column.nullable), (system, name))


def _describe_decimal(precision: int | None, scale: int | None, system: str) -> Type:
    """Return the type that holds all values of a column that is declared with these digits."""
    if system == "sqlite":  # it does not enforce the declared digits
        return types.DECIMAL
    if not precision or scale is None or not 0 <= scale <= precision:
        return types.DECIMAL
    if system == "firebird":  # it checks only that the digits fit into 16, 32 or 64 bits
        return Type("decimal", next((digits for digits in (10, 19) if precision < digits), 39), scale)
    return Type("decimal", precision, scale)


def choose_field(field: Field, system: str) -> Field:
    """Return the column for a field. Numbers get 64 bits at once, because changing a type means copying the table."""
    own = field.type
    if own.kind in types.INTEGER_RANGES and own.kind != "uint64":
        own = types.INT64
    return replace(
        field,
        type=own,
        nullable=True,
        native=field.native if field.native and field.native[0] == system else None,
    )


def declare_column(field: Field, key: Sequence[str], dialect: sa.Dialect) -> str:
    """Return the SQL type of a column from `choose_field`."""
    system = get_system(dialect)
    own = field.type
    known = _DECLARATIONS.get(system, {})
    is_from_firebird = system == "firebird" and field.native is not None
    digits = own.precision or 99  # a decimal without a precision fits no NUMERIC
    if is_from_firebird and digits == 19:  # see `_describe_decimal`
        digits = 18
    if own.kind == "decimal" and digits <= _MAX_DIGITS.get(system, 38):
        return f"NUMERIC({digits}, {own.scale})"

    declare = dialect.type_compiler_instance.process
    kind = "float64" if own.kind == "float32" else own.kind
    if not _is_stored_as_text(field, key, system) and (kind in known or kind in _PORTABLE_TYPES):
        return known.get(kind) or declare(_PORTABLE_TYPES[kind])

    length = limit_text(field, key)
    if not length:
        return known.get("text") or declare(sa.UnicodeText())
    # SQL Server and Oracle count the length in UTF-16, where one character may take two units.
    if own.kind == "text" and field.name not in key:
        length *= 2  # UTF-16
    return known["varchar"].format(length) if known else declare(sa.Unicode(length))


def _is_stored_as_text(field: Field, key: Sequence[str], system: str) -> bool:
    """Check for text, for bytes in a key, and for times that the database has no exact type for."""
    own = field.type
    if own.kind in types.TIMED_KINDS:
        has_microseconds = system != "firebird" or field.native is not None  # Firebird counts in units of 100
        is_exact = own.unit in ("s", "ms") or (own.unit == "us" and has_microseconds)
        return not (is_exact and own.kind in _DECLARATIONS.get(system, {}))
    return own.kind == "text" or (own.kind == "binary" and field.name.lower() in map(str.lower, key))


def limit_text(field: Field, key: Sequence[str]) -> int | None:
    """Return how many characters a column holds if it stores its values as text. None: any number."""
    own = field.type
    if field.name.lower() in map(str.lower, key):
        return MAX_KEY_LENGTH // len(key)
    if own.kind in (*types.TIMED_KINDS, "uuid", "uint64"):
        return 40
    length = own.precision + 3 if own.precision else own.length
    return length if length and length <= _MAX_VARCHAR else None


def find_resolution(column: Field) -> int:
    """Return the microseconds whose multiples a column of times holds exactly."""
    return 100 if column.native and column.native[0] == "firebird" else _COARSE_TIMES.get(column.native or ("", ""), 1)


def may_lose_digits(column: sa.Column[Any], dialect: sa.Dialect) -> bool:
    """Check whether a column may hold times that are finer than the microseconds of Python."""
    system = get_system(dialect)
    name = type(column.type).__name__
    is_coarse = system in ("firebird", "mariadb", "mysql", "postgresql") or (system, name) in _COARSE_TIMES
    digits = getattr(column.type, "precision", None)
    return isinstance(column.type, sa.DateTime | sa.Time) and not is_coarse and (digits is None or digits > 6)


def match_lost_digits(column: sa.Column[Any], dialect: sa.Dialect) -> sa.ColumnElement[bool] | None:
    """Match the rows whose time is finer than a microsecond. Returns None if the database has no known test."""
    match get_system(dialect):
        case "mssql":
            return sa.extract("nanosecond", column) % 1000 != 0
        case "oracle":
            return sa.func.mod(sa.extract("second", column) * 1_000_000, 1) != 0
        case "sqlite":
            patterns = (f"*.{'[0-9]' * digits}[1-9]*" for digits in (6, 7, 8))
            return sa.or_(*(sa.func.glob(pattern, column) == 1 for pattern in patterns))
    return None


def find_rounded_documents(column: Field, values: Sequence[Any]) -> dict[int, str]:
    """Return the index and the reason of each value with a number that a JSON column of MySQL cannot hold."""
    reasons = {}
    if column.native == ("mysql", _JsonAsText.__name__):
        for index, value in enumerate(values):
            try:
                respell_numbers(dump_value(value, column.type) or "")
            except ValueError as error:
                reasons[index] = f"{column.name}: {error}"
    return reasons


def drops_duplicate_keys(column: Field) -> bool:
    """Check whether JSON text is parsed on its way into a column: by `dump_value`, or by the database."""
    return column.native in _BINARY_JSON or (column.type.kind in types.NESTED_KINDS and "json" in str(column.type))


def is_multiple(value: dt.datetime | dt.time, microseconds: int) -> bool:
    return (value.second * 10**6 + value.microsecond) % microseconds == 0


def dump_value(value: Any, own: Type) -> str | None:
    """Return the text for a value in its Python form."""
    if value is None:
        return None
    if own.kind in _JSON_KINDS:
        return to_json(value if own.kind == "json" else to_json_value(value)).decode()
    return format(value, "f") if isinstance(value, Decimal) else str(to_json_value(value))


def build_loader(own: Type) -> Callable[[Any], Any]:
    """Build the reverse of `dump_value`. It also takes the value that a driver returns for a column of this type."""
    convert = build_converter(own)

    def load_value(value: Any) -> Any:
        if value is None:
            return None
        if isinstance(value, str) and own.kind in _JSON_KINDS:
            return JsonText(value) if own.kind == "json" else convert(from_json(value))
        return float(value) if isinstance(value, str) and own.kind == "float64" else convert(value)

    return load_value


def select_records(db: sa.Connection, query: sa.Select[Any], schema: Schema) -> Generator[Record, None, None]:
    """Yield the rows of a query that selects the fields of the schema, with their values in Python form."""
    loaders = [(field, build_loader(field.type)) for field in schema.fields]
    with db.execute(query, execution_options={"yield_per": 500}) as rows:
        for row in rows:
            record = {}
            for (field, load), value in zip(loaders, row, strict=True):
                try:
                    record[field.name] = load(value)
                except (ValueError, TypeError) as error:
                    raise Permanent(
                        f"column {field.name!r} has a value that is not valid {field.type} ({error}); "
                        "read a view that converts it",
                        code="value",
                    ) from None
            yield record


def is_text_column(column: sa.Column[Any]) -> bool:
    return isinstance(column.type, sa.String | _JsonAsText) and "BINARY" not in type(column.type).__name__
