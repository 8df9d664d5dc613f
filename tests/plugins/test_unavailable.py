"""A temporary state of a server or of DNS counts as an outage."""

import pytest
from dns import asyncresolver
from dns.exception import Timeout

from collect_node.plugin import Retryable
from collect_node.plugin.testing import make_context
from node.core.scheduling.retries import is_outage
from plugins.mongodb.connection import MongoConnection, MongoOptions, translate_mongo_errors
from plugins.redis.connection import RedisConnection, RedisOptions


@pytest.mark.parametrize("state", ["BUSY", "LOADING", "MASTERDOWN", "MISCONF", "NOREPLICAS", "READONLY", "UNBLOCKED"])
async def test_a_state_of_redis_is_an_outage(redis: str, state: str) -> None:
    connection = RedisConnection(make_context(RedisOptions(url=redis)))
    with pytest.raises(Retryable) as raised:
        async with connection as client:
            await client.register_script(f"return redis.error_reply('{state} not now')")()
    await connection.close()
    assert is_outage(raised.value.code)


async def test_a_failed_srv_lookup_is_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    async def time_out(*_: object, **__: object) -> None:
        raise Timeout

    monkeypatch.setattr(asyncresolver, "resolve", time_out)
    options = MongoOptions(url="mongodb+srv://db.example.org/shop", collection="t")
    with pytest.raises(Retryable) as raised, translate_mongo_errors(options):
        await MongoConnection(options).get_client()
    assert is_outage(raised.value.code)
