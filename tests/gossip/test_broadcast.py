"""The order of broadcasts: the queue is compared with a list that is sorted again for each packet."""

import random

import pytest

from gossip.broadcast import MIN_MESSAGE_BYTES, BroadcastQueue
from gossip.identity import NodeId

Plain = dict[NodeId, tuple[int, int, int, bytes, bool]]


def take_naively(news: Plain, room: int, limit: int, dead: NodeId | None) -> list[bytes]:
    """A slow reference implementation of `BroadcastQueue.take_messages`."""
    taken = []
    for about, (times, length, age, encoded, accuses) in sorted(news.items(), key=lambda item: item[1][:3]):
        if room < MIN_MESSAGE_BYTES:
            break
        if len(encoded) > room or (accuses and dead not in (None, about)):
            continue
        room -= len(encoded)
        taken.append(encoded)
        news[about] = times + 1, length, age, encoded, accuses
        if times + 1 == limit:
            del news[about]
    return taken


@pytest.mark.parametrize("seed", range(5))
def test_news_go_in_order_of_their_rank(seed: int) -> None:
    rng = random.Random(seed)
    broadcasts, plain, limit = BroadcastQueue(), Plain(), rng.choice([1, 4, 12])
    nodes = [NodeId(f"n{number}") for number in range(40)]
    for step in range(2000):
        about, accuses = rng.choice(nodes), rng.random() < 0.5
        match rng.choice("pppptttd"):
            case "p":
                encoded = step.to_bytes(2, "big") + bytes(rng.choice([20, 22, 60, 170]))
                broadcasts.put(about, encoded, accuses=accuses)
                plain[about] = 0, -len(encoded), -step, encoded, accuses
            case "t":
                room, dead = rng.randrange(600), rng.choice([None, about])
                assert broadcasts.take_messages(room, limit, dead) == take_naively(plain, room, limit, dead)
            case _:
                broadcasts.discard(about)
                plain.pop(about, None)
        assert len(broadcasts) == len(plain)
        assert (about in broadcasts) == (about in plain)
    assert plain, "the queue was never empty for long"
