"""Sets of keys in temporary files subtract as those of Python do."""

import random

import pytest

from collect_node._plugin.copies import StoredCopy
from collect_node.plugin import Batch
from node.execution.row_comparison import key_sets


@pytest.mark.costly
@pytest.mark.parametrize("held_bytes", [1 << 20, 30_000, 3500])
async def test_the_difference_is_the_same_in_any_memory(held_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_sets, "MAX_HELD_BYTES", held_bytes)
    chance = random.Random(1)
    sides = [[(chance.randrange(2000), chance.choice(["", "a", "A", "a,"])) for _ in range(6000)] for _ in range(2)]
    batches = [Batch("", [{"id": number, "code": code} for number, code in keys], None, None) for keys in sides]

    with key_sets.KeySets(batches[1], StoredCopy(), ["id", "code"]) as sets:
        stored, present = sets.create_set(), sets.create_set()
        sets.add_batch(stored, batches[0], is_source=False)
        sets.add_batch(present, batches[1], is_source=True)
        missing = {key for chunk in sets.list_chunks(await sets.subtract(stored, present)) for key in chunk}
    assert missing == set(sides[0]) - set(sides[1])
