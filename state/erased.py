"""Takes the records of erased dead letters out of the facts that hold them.

No node may change another node's fact. So an erasure is a fact of its own, and each replica empties the dead letters
when it compacts. Replicas stay comparable, because their digests cover envelopes, not values.
"""

from collections.abc import Set as AbstractSet

from msgspec.structs import replace

from state import facts as model
from state.facts import Letters
from state.index import UNREADABLE


def without_erased(key: str, value: bytes, erased: AbstractSet[tuple[int, str]]) -> bytes:
    """Removes erased records from an encoded `Letters` or replay `Wish`. `erased`: (task index, dead letter id)."""
    try:
        fact = model.decode(key, value)
        if isinstance(fact, Letters):
            index = int(key.split("|")[2])
            fact.letters[:] = [
                replace(one, record=None, reason="", position=None) if (index, one.id) in erased else one
                for one in fact.letters
            ]
        else:
            for letter in fact.arguments.get("letters", ()):
                if (fact.indices[0], letter["id"]) in erased:
                    letter["record"] = None
    except (*UNREADABLE, KeyError, TypeError):
        return value
    return model.encode(fact)
