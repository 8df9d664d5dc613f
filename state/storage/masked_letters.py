"""Finds the stored values that must be encrypted even if the rest of the state is not.

A dead letter keeps the original values of the fields that its task masks or drops, because a replay needs them. A
command to replay dead letters holds their records too, and does not say whether its task masks anything.

Each node encrypts with its own key, and only for its disk. So the facts that nodes exchange stay the same.
"""

import zlib
from collections.abc import Iterable

from state.document import UpdateItem, parse_update
from state.envelope import decode_envelope
from state.facts import KINDS_WITH_RECORDS, LetterList, decode_fact
from state.snapshot import StoredFact, decode_snapshot, unpack_facts


def envelope_has_masked_values(data: bytes) -> bool:
    """Check a record of the log. Raises ValueError if it is malformed."""
    return _may_have_letters(data) and _has_masked_values(parse_update(decode_envelope(data).update).items)


def snapshot_has_masked_values(data: bytes) -> bool:
    """Check an encoded snapshot. Raises ValueError if it is malformed."""
    return _may_have_letters(data) and _has_masked_values(decode_snapshot(data).facts)


def row_has_masked_values(data: bytes) -> bool:
    """Check the compressed facts of an archived submission. Raises ValueError if they are malformed."""
    try:
        packed = zlib.decompress(data)
    except zlib.error as error:
        raise ValueError(str(error)) from None
    return _may_have_letters(packed) and _has_masked_values(unpack_facts(packed))


def _may_have_letters(data: bytes) -> bool:
    """Rule out most values without decoding them: search for the key of dead letters, and the argument of a replay."""
    return b"l|" in data or b"\xa7letters" in data


def _has_masked_values(facts: Iterable[StoredFact | UpdateItem]) -> bool:
    for stored in facts:
        if stored.key and stored.key[0] in KINDS_WITH_RECORDS:
            fact = decode_fact(stored.key, stored.value)
            if isinstance(fact, LetterList):
                if any(letter.hidden is not None for letter in fact.letters):
                    return True
            elif fact.arguments.get("letters"):
                return True
    return False
