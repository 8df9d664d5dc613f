"""The suite reads the source as a node does, and resumes it after every batch."""

import asyncio

from plugins.starter.source import Source, SourceOptions
from plugins.testing import check_collector


def test_source() -> None:
    records = asyncio.run(check_collector(Source, SourceOptions(area="America/")))
    assert {"name": "America/New_York", "hours": -5.0} in records
