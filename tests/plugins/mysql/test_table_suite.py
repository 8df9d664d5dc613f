"""Runs the table suite on MySQL 9. The suite of all sinks has MySQL 8."""

import pytest

from collect_node.plugin.table_suite import CASES, check_table_sink
from tests.plugins.shared.tables.stores import ServerStore


@pytest.mark.parametrize("case", CASES)
async def test_sink(mysql9: str, case: str) -> None:
    await check_table_sink(ServerStore(mysql9), case)
