"""Reads the rows, the errors and the advice from a run of the HTTP source."""

import re
import tomllib
from typing import Any

from collect_node.plugin import Batch, Permanent
from tests.plugins.http_server import FakeApi

Rows = list[dict[str, Any]]


def list_rows(batches: list[Batch]) -> list[Any]:
    return [record for batch in batches for record in batch.records]


def parse_advice(message: str) -> dict[str, Any]:
    settings = re.findall(r'(?:; set|all, set| and) (\S+ = "(?:[^"\\]|\\.)*")', message)
    return tomllib.loads("\n".join(settings))


async def collect_complaints(api: FakeApi, **options: Any) -> str:
    """Return the error or the warnings of a run."""
    try:
        await api.collect_batches(**options)
    except Permanent as error:
        return f"error: {error}"
    return "".join(f"warning: {warning}" for warning in api.warnings)
