"""Column types for generated keys, each with SQL literals whose order differs from the order of their text.

A type that ends in "-- alone" is so long that an index can hold only one such column.
"""


def quote_literals(values: str) -> list[str]:
    """String literals. `values` are separated by "|"."""
    return ["'" + value.replace("'", "''") + "'" for value in values.split("|")]


WORDS = quote_literals("|a|A|a |a\t|ab|aB|a b|a-b|á|ä|ae|B|b|ß|ss|Z|z|_|10|9|it's|%|é|E")
UNICODE = [*WORDS, *quote_literals("😀|😁|日本|ǆ|e\u0301")]
INTEGERS = quote_literals("-100|-9|-1|0|1|2|3|4|9|10|11|99|100|101")
UNSIGNED = [*map(str, (0, 1, 9, 10, 2**63 - 1, 2**63, 2**64 - 2, 2**64 - 1))]
DECIMALS = quote_literals("-10.5|-2|-0.01|0|0.01|0.1|1.1|2|9.99|10|10.5|100|99999.99")
FLOATS = quote_literals("-1e30|-1.1|0|1e-30|0.1|0.3|1.1|1.1000001|2|10|16777216|3.3333333|1e30")
DAYS = quote_literals("0001-01-01|0999-12-31|1969-12-31|2024-01-09|2024-01-10|2024-02-29|9999-12-31")
CLOCK = "00:00:00|09:59:59.999999|10:00:00|10:00:00.000001|10:00:00.05|10:00:00.5|10:00:01|23:59:59"
TIMES = quote_literals("|".join(f"2024-10-27 {time}" for time in CLOCK.split("|")))
BYTES = ["", "00", "0000", "01", "20", "27", "5c", "61", "6100", "6120", "7f", "80", "f8", "ff", "ff00"]
BLOBS = [f"x'{value}'" for value in BYTES]
UUIDS = quote_literals("|".join(f"{a}0000000-0000-1000-8000-00000000000{b}" for a in "09af" for b in "19a"))
LONG = [f"concat(repeat('x', 650), '{end}')" for end in ("", "a", "B", "c", "d", "e", "f", "g", "h", "i")]
STAGES = "'new', 'paid', 'closed', '10', '2', 'Archived', 'z'"

POSTGRESQL = {
    "smallint": [*INTEGERS, "-32768", "32767"],
    "bigint": [*INTEGERS, *quote_literals("-9223372036854775808|9223372036854775807|9007199254740993")],
    "oid": quote_literals("0|1|9|10|100|4294967295"),
    "numeric(10,0)": INTEGERS,
    "numeric(10,2)": [*DECIMALS, "'NaN'"],
    "numeric": [*DECIMALS, *quote_literals("NaN|Infinity|1.10|0.10000000000000000001|0.10000000000000000002")],
    "real": [*FLOATS, *quote_literals("NaN|Infinity|-Infinity|-0")],
    "double precision": [*FLOATS, *quote_literals("NaN|Infinity|-Infinity|0.30000000000000004|5e-324")],
    "money": DECIMALS,
    "boolean": ["true", "false"],
    "text": UNICODE,
    'varchar(9) COLLATE "und-x-icu"': UNICODE,
    "text COLLATE insensitive": UNICODE,
    "char(4)": WORDS,
    '"char"': quote_literals("a|B|z|0"),
    "name": WORDS,
    "extensions.citext": WORDS,
    "bytea": [f"'\\x{value}'" for value in BYTES],
    "bit(3)": quote_literals("000|001|010|011|100|111"),
    "varbit": quote_literals("|0|00|01|1|10|111"),
    "uuid": UUIDS,
    "inet": quote_literals("9.0.0.1|10.0.0.1|10.0.0.1/8|10.0.0.2|10.0.0.10|100.0.0.1|::1|fe80::1"),
    "macaddr": quote_literals("08:00:2b:01:02:03|08:00:2b:01:02:0a|ff:00:2b:01:02:03|00:00:00:00:00:00"),
    "date": [*DAYS, *quote_literals("infinity|-infinity|0044-03-15 BC|0100-01-01 BC|5000000-01-01")],
    "timestamp": [*TIMES, *quote_literals("infinity|-infinity|0044-03-15 10:00:00.5 BC|12000-01-01")],
    "timestamptz": [*TIMES, *quote_literals("infinity|-infinity|0044-03-15 10:00+00 BC|2024-10-27 12:00:00.25+02")],
    "time": quote_literals(f"{CLOCK}|24:00:00"),
    "timetz": quote_literals("10:00+00|11:00+01|09:00-02|10:00:00.5+00|23:00+14|01:00-10"),
    "interval": quote_literals("-1 day|0|9 hours|10 hours|1 day|24 hours|1 month|29 days|1 year -1 second|0.5 seconds"),
    "stage": STAGES.split(", "),
    "stage_domain": STAGES.split(", "),
    "amount_domain": DECIMALS,
    "int[]": quote_literals("{}|{1}|{1,2}|{1,10}|{2}|{10}|{1,NULL}|{{1,2},{3,4}}|[0:1]={1,2}"),
    "text[]": quote_literals('{}|{a}|{a,b}|{"a,b"}|{B}|{""}|{NULL}|{"NULL"}'),
    "stage[]": quote_literals("{}|{new}|{closed}|{paid,new}|{paid,closed}"),
    "jsonb": quote_literals('null|1|10|9|"a"|true|[]|[1]|[1,2]|{"a":1}|{"b":0.10000000000000000001}|{"b":0.1}'),
    "int4range": quote_literals("empty|[1,2)|[1,10)|[9,10)|[10,11)|(,5)|[2,)"),
    "pair": quote_literals("(1,a)|(1,b)|(9,a)|(10,a)|(2,)|(,)"),
}
MYSQL = {
    "tinyint": INTEGERS,
    "bigint": [*INTEGERS, "-9223372036854775808", "9223372036854775807", "9007199254740993"],
    "bigint unsigned": UNSIGNED,
    "int(5) zerofill": quote_literals("0|1|9|10|100|123456"),
    "decimal(10,0)": INTEGERS,
    "decimal(10,2)": DECIMALS,
    "decimal(40,25)": [*DECIMALS, *quote_literals("0.10000000000000000001|0.10000000000000000002|0.000000001")],
    "float": FLOATS,
    "float(9,2)": DECIMALS,
    "double": [*FLOATS, "0.30000000000000004"],
    "double(9,2)": DECIMALS,
    "bit(9)": ["0", "1", "9", "10", "48", "255", "256", "511"],
    "bit(64)": UNSIGNED,
    f"enum({STAGES})": [*STAGES.split(", "), "'invalid'"],
    "set('z', 'b', 'a')": quote_literals("|z|b|a|z,b|z,a|b,a|z,b,a"),
    "year": ["0", "1901", "1969", "1970", "2000", "2024", "2069", "2155"],
    "date": [*DAYS, *quote_literals("0000-00-00|2024-00-00|2024-02-00|2024-02-31")],
    "datetime(6)": [*TIMES, *DAYS, "'0000-00-00'"],
    "timestamp(6)": [*TIMES, "'0000-00-00'"],
    "time(6)": quote_literals(f"{CLOCK}|-838:59:59|-10:00:00|-09:00:00|-00:00:00.5|100:00:00|838:59:59"),
    "binary(2)": BLOBS,
    "varbinary(4)": BLOBS,
    "char(4) CHARACTER SET utf8mb4": UNICODE,
    "varchar(9) CHARACTER SET utf8mb4": UNICODE,
    "varchar(9) COLLATE utf8mb4_bin": UNICODE,
    "varchar(9) COLLATE utf8mb4_unicode_ci": UNICODE,
    "varchar(9) COLLATE latin1_german2_ci": WORDS,
    "varchar(9) COLLATE utf16_general_ci": UNICODE,
    "varchar(700) COLLATE utf8mb4_general_ci -- alone": LONG,
    "mediumtext COLLATE utf8mb4_bin -- alone": LONG,
}
MIXED = [*WORDS[:8], *BLOBS[:8], *quote_literals("1|1.0|inf|AA=="), "1", "2", "10", "-1", "1.5", "9e999", "-9e999"]
SQLITE = {
    "INTEGER": [*INTEGERS, "-9223372036854775808", "9223372036854775807"],
    "INT": [*INTEGERS, *MIXED],
    "REAL": [*FLOATS, "9e999", "-9e999", "0.30000000000000004"],
    "NUMERIC": [*DECIMALS, *MIXED, "9007199254740993", "9007199254740992.0"],
    "TEXT": [*UNICODE, "'a' || char(0) || 'b'", "'a' || char(0) || 'c'"],
    "TEXT COLLATE NOCASE": UNICODE,
    "TEXT COLLATE RTRIM": WORDS,
    "BLOB": BLOBS,
    "": MIXED,
    "COLLATE NOCASE": MIXED,
    "DATETIME": [*TIMES, *DAYS, "1700000000", "2460000.5"],
}
KEY_TYPES = {
    "postgresql": POSTGRESQL,
    "mysql8": {**MYSQL, "varchar(9) COLLATE utf8mb4_0900_as_cs": UNICODE},
    "mariadb": {
        **MYSQL,
        "varchar(9) COLLATE utf8mb4_nopad_bin": UNICODE,
        "uuid": UUIDS,
        "inet6": quote_literals("::|::1|::a|::10|9::|10::|fe80::1|::ffff:10.0.0.1"),
    },
    "sqlite": SQLITE,
}
_LENIENT = ["SET sql_mode = 'ALLOW_INVALID_DATES'"]
SETUP = {
    "postgresql": [
        "CREATE SCHEMA extensions",  # not on the search path, so its operators are hidden
        "CREATE EXTENSION citext SCHEMA extensions",
        "CREATE COLLATION insensitive (provider = icu, locale = 'und-u-ks-level1', deterministic = false)",
        f"CREATE TYPE stage AS ENUM ({STAGES})",
        "CREATE DOMAIN stage_domain AS stage",
        "CREATE DOMAIN amount_domain AS numeric(10,2)",
        "CREATE TYPE pair AS (number int, letter text)",
    ],
    "mysql8": _LENIENT,
    "mariadb": _LENIENT,
    "sqlite": ["PRAGMA journal_mode = WAL", "PRAGMA synchronous = OFF"],
}
"""Statements that prepare a database, and the session that writes to it."""
