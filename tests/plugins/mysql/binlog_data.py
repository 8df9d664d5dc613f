"""Generates columns of every type of MySQL and MariaDB, and SQL expressions for their values."""

import json
import os
import random
import struct
from collections.abc import Callable
from typing import Any

Generator = Callable[[random.Random], str]

SEED = int(os.environ.get("BINLOG_SEED", "1"))
LETTERS = "aZ0 '\"\\\n\t\0\x01\x1a\x7f\x81%,€éßЖαאا中文漢字かナｱ한¥‾～―ḿ\ue7c7\u2028😀𠀀"  # noqa: RUF001 -- unusual on purpose
_TYPED_JSON = (
    "JSON_OBJECT('d', CAST({} AS DECIMAL(40,12)), 'e', -0.5, 'z', 0.00)",
    "JSON_ARRAY(DATE '2020-02-29', TIME '-838:00:01.5', TIME '01:02:03', TIMESTAMP '0001-01-02 03:04:05.000006', {})",
    "JSON_ARRAY(x'00ff', CAST(repeat('ab', 100) AS BINARY), b'101', ST_AsBinary(POINT(1, {})), x'')",
    "CAST({} AS JSON)",
)
_MEMBERS = "'a','it''s','b\\\\n','é\\n','x)\\0y','\"q\"'"


def quote_text(text: str) -> str:
    return f"CONVERT(x'{text.encode().hex()}' USING utf8mb4)"


def _generate_text(rng: random.Random, length: int) -> str:
    return "".join(rng.choices(LETTERS, k=rng.choice((0, 1, length, rng.randint(0, length)))))


def _generate_bytes(rng: random.Random, length: int) -> str:
    size = rng.choice((0, length, length, rng.randint(0, length)))
    return "x'" + bytes(rng.choice((0, 0, 32, 255, rng.randrange(256))) for _ in range(size)).hex() + "'"


def _generate_integer(rng: random.Random, low: int, high: int) -> str:
    return str(rng.choice((low, high, 0, 1, max(low, -1), rng.randint(low, high), rng.randint(low, high))))


def _generate_decimal(rng: random.Random, precision: int, scale: int) -> str:
    digits = "".join(rng.choices(rng.choice(("0123456789", "09", "9", "0000001", "0")), k=precision))
    return f"{rng.choice('-+')}0{digits[: precision - scale]}.{digits[precision - scale :]}"


def _generate_float(rng: random.Random) -> float:
    anything = struct.unpack("<d", rng.randrange(0x7FF << 52).to_bytes(8, "little"))[0]
    digits = round(rng.uniform(1, 9), rng.choice((0, 2, 16))) * 10.0 ** rng.randint(-18, 18)
    return float(rng.choice((-1, 1)) * rng.choice((0.0, 0.1, anything, digits, digits, digits)))


def _generate_date(rng: random.Random, low: int = 0, high: int = 9999) -> str:
    return f"{rng.choice((low, high, rng.randint(low, high))):04}-{rng.randint(0, 12):02}-{rng.randint(0, 28):02}"


def _generate_time(rng: random.Random, hours: int = 23) -> str:
    whole = rng.choice(("00:00:00", f"{rng.randint(0, hours):02}:{rng.randrange(60):02}:{rng.randrange(60):02}"))
    return f"{whole}.{rng.choice((0, 1, 10_000, 100_000, rng.randrange(10**6))):06}"


def _generate_document(rng: random.Random, depth: int = 3) -> Any:
    match rng.randrange(7 if depth else 4):
        case 0:
            return rng.choice((None, True, False, _generate_float(rng)))
        case 1:
            return rng.choice((-1, 1)) * 2 ** rng.choice((0, 15, 16, 31, 32, 63)) + rng.randint(0, 1)
        case 2:
            return _generate_text(rng, 200) * rng.choice((1,) * 20 + (200,))
        case 3:
            return _generate_float(rng)
        case 4:
            return [_generate_document(rng, depth - 1) for _ in range(rng.randrange(5))]
    return {_generate_text(rng, 5): _generate_document(rng, depth - 1) for _ in range(rng.randrange(5))}


def _list_numbers() -> dict[str, Generator]:
    types: dict[str, Callable[..., str]] = {
        "tinyint(1)": lambda rng: _generate_integer(rng, -128, 127),
        "int(8) zerofill": lambda rng: _generate_integer(rng, 0, 2**32 - 1),
        "year": lambda rng: rng.choice(("0", "1901", "2155", "2024")),
        "decimal(20,3) zerofill": lambda rng: _generate_decimal(rng, 20, 3)[1:],
        "decimal(20,20) zerofill": lambda rng: _generate_decimal(rng, 20, 20)[1:],
        **dict.fromkeys(
            ("float", "double", "float(9,3) COMMENT 'invalid at its limits'", "double(20,4)"),
            lambda rng: f"{_generate_float(rng):.17e}",
        ),
    }
    for name, bits in {"tinyint": 8, "smallint": 16, "mediumint": 24, "int": 32, "bigint": 64}.items():
        types[name] = lambda rng, bits=bits: _generate_integer(rng, -(2 ** (bits - 1)), 2 ** (bits - 1) - 1)
        types[f"{name} unsigned"] = lambda rng, bits=bits: _generate_integer(rng, 0, 2**bits - 1)
    for bits in (1, 7, 8, 9, 33, 64):
        types[f"bit({bits})"] = lambda rng, bits=bits: _generate_integer(rng, 0, 2**bits - 1)
    for size in ((1, 0), (5, 5), (9, 0), (10, 2), (18, 0), (18, 9), (19, 0), (27, 13), (38, 7), (65, 0), (65, 30)):
        types[f"decimal({size[0]},{size[1]})"] = lambda rng, size=size: _generate_decimal(rng, *size)
    return types


def _list_times() -> dict[str, Generator]:
    types: dict[str, Generator] = {"date": lambda rng: rng.choice(("0", *[f"'{_generate_date(rng)}'"] * 5))}
    types["datetime COMMENT 'invalid'"] = lambda _: "'2023-02-31'"
    for digits in range(7):
        types[f"time({digits})"] = lambda rng: f"'{rng.choice(('', '-'))}{_generate_time(rng, rng.choice((23, 838)))}'"
        types[f"datetime({digits})"] = lambda rng: f"'{_generate_date(rng)} {_generate_time(rng)}'"
        types[f"timestamp({digits})"] = lambda rng: f"'{_generate_date(rng, 1970, 2037)} {_generate_time(rng)}'"
    return types


def _list_strings() -> dict[str, Generator]:
    types: dict[str, Callable[..., str]] = {
        f"enum({_MEMBERS})": lambda rng: str(rng.randint(1, 6)),
        f"set({_MEMBERS}) CHARACTER SET latin1": lambda rng: str(rng.randrange(64)),
        "enum('a','é') CHARACTER SET utf16": lambda rng: str(rng.randint(1, 2)),
        "enum('a') COMMENT 'invalid'": lambda rng: str(rng.randint(0, 1)),
        "set('a','b') CHARACTER SET binary": lambda rng: str(rng.randrange(4)),
        f"enum({','.join(f'{str(number)!r}' for number in range(300))})": lambda rng: str(rng.randint(1, 300)),
        f"set({','.join(f'{str(number)!r}' for number in range(64))})": lambda rng: str(rng.randrange(2**63)),
        "point": lambda rng: f"POINT({rng.random()}, 2)",
        "geometry": lambda rng: f"ST_GeomFromText('LINESTRING(0 0, 1 {rng.random()})', 4326)",
        "json": lambda rng: quote_text(json.dumps(_generate_document(rng))),
    }
    for name in ("char(0)", "char(5)", "char(100)", "char(255)", "varchar(63)", "varchar(64)", "tinytext", "longtext"):
        types[name] = lambda rng: quote_text(_generate_text(rng, 60))
    for name in ("binary(1)", "binary(20)", "varbinary(255)", "varbinary(256)", "tinyblob", "blob", "mediumblob"):
        types[name] = lambda rng: _generate_bytes(rng, 30)
    for charset in ("latin1", "utf8mb3", "ucs2", "utf16", "utf16le", "utf32", "gbk", "sjis"):
        types[f"char(9) CHARACTER SET {charset}"] = lambda rng: quote_text(_generate_text(rng, 9))
    return types


def list_types(*, is_mariadb: bool) -> dict[str, Generator]:
    """Return declarations, each with the generator of its values. Insert these without a strict `sql_mode`."""
    types = _list_numbers() | _list_times() | _list_strings()
    if not is_mariadb:
        return types | {
            "json COMMENT 'invalid as text'": lambda rng: rng.choice(_TYPED_JSON).format(_generate_decimal(rng, 30, 9))
        }

    def generate_address(rng: random.Random) -> str:
        groups = [rng.choice(("0000", "0000", "ffff", rng.randbytes(2).hex())) for _ in range(8)]
        return "x'" + "".join(groups[rng.choice((0, 0, 5, 6, 7)) :]).zfill(32) + "'"

    return types | {
        "uuid": lambda rng: rng.choice((generate_address(rng), "uuid()", f"x'{rng.randbytes(16).hex()}'")),
        "inet6": generate_address,
        "inet4": lambda rng: f"'{rng.randrange(256)}.0.{rng.randrange(2)}.{rng.randrange(2)}'",
        "year(2)": lambda rng: str(rng.randrange(100)),
        "text COMPRESSED": lambda rng: quote_text(_generate_text(rng, 9) * 50),
        "varchar(63) COMPRESSED": lambda rng: quote_text(_generate_text(rng, 9) * 7),
        "varbinary(255) COMPRESSED": lambda rng: f"repeat({_generate_bytes(rng, 5)}, 50)",
    }
