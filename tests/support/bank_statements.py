"""Builds a bank statement in CSV, with a title above its table and a footer below it."""

import csv
import io
from typing import Any

HEADER = "day,payee,kind,amount,balance\n"
TITLE = "Statement\nAccount: 12, checking\n\n"
FOOTER = "\nTotal,,,9.50\nPrinted by the bank\n"


def make_table(rows: int, line: str = "2024-01-02,商店 {},card,1.50,7\n") -> str:
    return HEADER + "".join(map(line.format, range(rows)))


def parse_table(text: str) -> list[Any]:
    return list(csv.DictReader(io.StringIO(text)))
