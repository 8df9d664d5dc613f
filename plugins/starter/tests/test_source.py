"""The suite reads the source as a node does, and resumes it after every batch."""

import asyncio

from collect_node.plugin.testing import check_source
from plugins.starter.source import SourceOptions, StarterSource


def test_source() -> None:
    records = asyncio.run(check_source(StarterSource, SourceOptions(area="America/")))
    assert {"name": "America/New_York", "hours": -5.0} in records
