"""Decides whether SCAN lists all keys.

SCAN lists the keys of one server, so it misses those on the other masters of a cluster. Its cursor depends on a hash
seed that each server process chooses at random. After a restart or a failover, the same cursor skips some keys and
repeats others. The driver reconnects silently, so a scan must check the process after each page.
"""

import re
from collections.abc import AsyncGenerator, Awaitable
from typing import Any

from collect_node.plugin import Permanent, Retryable
from plugins.redis.connection import Client, RedisConnection, is_temporary_error


class ServerProcess:
    """The process that answered when a scan began.

    Attributes:
        run_id: The random name of the process. It is empty if the server does not allow INFO.

    """

    def __init__(self, connection: RedisConnection, run_id: str) -> None:
        self._connection = connection
        self._connects = connection.connects
        self.run_id = run_id

    async def may_have_changed(self, redis: Client) -> bool:
        """Check whether another process may answer now. Without `run_id`, any new connection may lead to one."""
        if not self.run_id:
            return self._connection.connects != self._connects
        return await _read_run_id(redis) != self.run_id


async def identify_process(connection: RedisConnection) -> ServerProcess:
    """Ask the server which process it is."""
    async with connection as redis:
        return ServerProcess(connection, await _read_run_id(redis))


async def scan_keys(
    connection: RedisConnection, pattern: str, *, kind: str | None = None
) -> AsyncGenerator[bytes, None]:
    """Yield all keys that match a pattern, or only those of the type `kind`. A key may be yielded twice.

    Raises:
        Permanent: Other masters of a cluster may have such keys.
        Retryable: The server process has changed, so keys may have been skipped.

    """
    await require_all_keys(connection, pattern)
    process = await identify_process(connection)
    async with connection as redis:
        async for key in redis.scan_iter(pattern, count=1000, _type=kind):
            yield key
        if await process.may_have_changed(redis):
            raise Retryable(
                f"{connection.server} may have restarted or failed over while its keys were listed; try again",
                code="unreachable",
            )


async def require_all_keys(connection: RedisConnection, pattern: str) -> None:
    """Raise Permanent if keys that match the pattern may be on other masters of a cluster."""
    from redis.exceptions import ResponseError

    async with connection as redis:
        try:
            nodes: Any = await redis.execute_command("CLUSTER", "NODES")  # type: ignore[no-untyped-call]  # untyped
        except ResponseError as error:
            if is_temporary_error(error):
                raise
            is_standalone = "cluster support disabled" in str(error)
            is_partial = not is_standalone and await _probe_other_masters(redis, pattern)
        else:
            is_partial = _lists_other_masters(nodes.decode())

    if is_partial:
        raise Permanent(
            f"{connection.server} is part of a Redis Cluster with several masters, and a scan would find only the keys "
            "of this server; use a server that has all keys",
            code="refused",
        )


def _lists_other_masters(nodes: str) -> bool:
    """Check whether the reply to CLUSTER NODES gives slots to a master whose keys the answering server lacks."""
    owners = set()
    own_ids = set()
    for line in nodes.strip().splitlines():
        node_id, _, flags, master_id, *rest = line.split()
        slots = rest[4:]
        if any(slot.startswith("[") for slot in slots):  # a slot is moving, so its keys are on two masters
            return True
        if slots:
            owners.add(node_id)
        if "myself" in flags:
            own_ids = {node_id, master_id}

    if not own_ids:  # a proxy has answered
        return len(owners) > 1
    return bool(owners - own_ids)


async def _probe_other_masters(redis: Client, pattern: str) -> bool:
    """Check for other masters without CLUSTER, by asking for a key of each hash slot. They answer with MOVED."""
    from redis.crc import key_slot
    from redis.exceptions import AskError, ResponseError

    # An ACL may allow only the keys of the pattern, so the probes begin like these.
    prefix = re.split(r"[*?\[\\]", pattern)[0].encode()
    if await _ask_if_allowed(redis.exists(prefix + b"0", prefix + b"1")) is not None:
        return False  # a cluster refuses keys of two slots in one command

    names = (prefix + number.to_bytes(2) for number in range(1 << 16))
    async with redis.pipeline(transaction=False) as pipeline:
        for name in {key_slot(name): name for name in names}.values():
            pipeline.type(name)
        replies = await pipeline.execute(raise_on_error=False)
    if any(isinstance(reply, AskError) for reply in replies):
        return True
    if not any(isinstance(reply, ResponseError) for reply in replies):
        return False

    # The probes are forbidden too, so any cluster may have other masters.
    return bool((await _read_info(redis, "cluster")).get("cluster_enabled"))


async def _read_run_id(redis: Client) -> str:
    return str((await _read_info(redis, "server")).get("run_id", ""))


async def _read_info(redis: Client, section: str) -> dict[str, Any]:
    """Return a section of INFO. It is empty if the server does not allow the command."""
    return await _ask_if_allowed(redis.info(section)) or {}


async def _ask_if_allowed(command: Awaitable[Any]) -> Any:
    """Return the reply, or None if the server refuses the command, for example by an ACL or because it is renamed."""
    from redis.exceptions import ResponseError

    try:
        return await command
    except ResponseError as error:
        if is_temporary_error(error):
            raise
        return None
