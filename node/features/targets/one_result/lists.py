"""Deals the targets of a run out to its shards. The durable cache keeps each part, so a run holds its list fixed."""

import hashlib
import heapq
import zlib
from collections.abc import Iterable

import msgspec

from collect_node._plugin.context import Cache
from collect_node._plugin.remedies import Phrase
from collect_node.grouping import group_pairs
from collect_node.plugin import Retryable, ShardPlan
from collect_node.schema.spec import PluginTable
from node.features.targets.lists import find_host
from node.spec.targets import Target, format_shard_key

LIST_TTL = 14 * 86_400.0
"""Seconds within which a run and its retries must end."""
PIECE_BYTES = 1 << 20
"""One value of the cache."""
_CACHE_KIND = "targets"

HostGroups = list[list[bytes]]
"""The encoded targets of each host. Decoded, a long list would take several times the memory."""

decode_target = msgspec.msgpack.Decoder(Target).decode


def group_by_host(source: PluginTable, targets: Iterable[Target]) -> HostGroups:
    """Group the targets by the host that they read. A source without a URL has one group."""
    pairs = ((find_host(source, target), msgspec.msgpack.encode(target)) for target in targets)
    return list(group_pairs(pairs).values())


def deal_targets(groups: HostGroups, count: int, *, keeps_hosts_whole: bool) -> list[HostGroups]:
    """Divide the targets into at most `count` parts of about equal size. No part is empty."""
    if not keeps_hosts_whole:
        groups = [group[start::count] for group in groups for start in range(min(count, len(group)))]

    parts: list[HostGroups] = [[] for _ in range(count)]
    sizes = [(0, number) for number in range(count)]
    for group in sorted(groups, key=len, reverse=True):  # the largest take longest, so they begin first
        size, number = sizes[0]
        parts[number].append(group)
        heapq.heapreplace(sizes, (size + len(group), number))
    return [part for part in parts if part]


async def store_part(cache: Cache, number: int, part: HostGroups, *, hosts: int) -> ShardPlan:
    """Store the targets of a shard, and return its plan. `hosts`: their number in the whole list. Raises Retryable."""
    data = zlib.compress(msgspec.msgpack.encode(part), 1)
    digest = f"{hashlib.blake2b(data, digest_size=16).hexdigest()}:{hosts}"
    offsets = range(0, len(data), PIECE_BYTES)
    for index, offset in enumerate(offsets):
        piece = {f"{digest} {index}": data[offset : offset + PIECE_BYTES]}
        await cache.put(_CACHE_KIND, piece, ttl=LIST_TTL, durable=True)

    size = sum(map(len, part))
    return ShardPlan(
        key=format_shard_key(number, size), start=0, end=size, weight=size, columns=f"{digest} {len(offsets)}"
    )


def count_list_hosts(plan: ShardPlan, part: HostGroups) -> int:
    """Return the number of hosts in the whole list. If the plan lacks it, the hosts of its part count."""
    digest, _ = plan.columns.split()
    _, _, hosts = digest.partition(":")
    return int(hosts) if hosts else len(part)


async def load_part(cache: Cache, plan: ShardPlan) -> HostGroups:
    """Return what `store_part` has stored. Raises Retryable."""
    digest, pieces = plan.columns.split()
    data = b""
    for index in range(int(pieces)):
        key = f"{digest} {index}"
        if not (hits := await cache.get(_CACHE_KIND, [key], durable=True)):
            remedy = f"start the missing nodes, or read the list again {Phrase('new-run')}"
            raise Retryable(f"no live node has the list of targets of this run; {remedy}", code="targets")
        data += hits[key]
    return msgspec.msgpack.decode(zlib.decompress(data), type=HostGroups)
