"""`collect copy --follow` while a server is out of reach, judged by psql."""

import asyncio

import pytest

from tests.node.cli.copy.test_follow import LOG, follow_source, wait_for
from tests.node.cli.copy.test_servers import create_database, run_psql
from tests.relay import Relay

FAST_RETRIES = ("--set", "retry.max_delay=10ms")


def interrupt_server(relay: Relay, loop: asyncio.AbstractEventLoop) -> None:
    """Refuse more connections than a copy has attempts."""
    loop.call_soon_threadsafe(relay.cut)
    wait_for(lambda: relay.refused > 25)
    relay.open = True


@pytest.mark.core
async def test_a_follower_outlasts_an_outage_of_each_end_and_names_it(postgresql_logical: str) -> None:
    shop = create_database(postgresql_logical, "CREATE TABLE tags (name text PRIMARY KEY)")
    mirror = create_database(postgresql_logical)
    loop = asyncio.get_running_loop()

    def follow_through_outages() -> None:
        with follow_source(source.url, sink.url, *FAST_RETRIES):
            for role, relay in (("source", source), ("sink", sink)):
                offset = len(LOG.read_text())
                interrupt_server(relay, loop)
                run_psql(shop, f"INSERT INTO tags VALUES ('{role}')")
                wait_for(lambda: run_psql(mirror, "TABLE tags ORDER BY 1") == run_psql(shop, "TABLE tags ORDER BY 1"))
                assert f"retrying: {role}" in LOG.read_text()[offset:]
        assert "must load all tables again; to avoid that, add --keep-slot" in LOG.read_text()

    async with Relay(shop) as source, Relay(mirror) as sink:
        await asyncio.to_thread(follow_through_outages)
