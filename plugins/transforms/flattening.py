"""Turns the objects in a record into fields."""

from collect_node.plugin import Record

DEEPEST = 32
"""Levels of objects. Deeper objects are not flattened."""


def flat(record: Record, mark: str, depth: int = DEEPEST) -> Record:
    """The record with a field `outer` + `mark` + `inner` for each value in an object.

    An object stays as it is if it is empty, or if flattening it would collide with another field.
    """
    if not depth or not any(isinstance(value, dict) for value in record.values()):
        return record
    found: Record = {}
    for name, value in record.items():
        inner = flat(value, mark, depth - 1) if isinstance(value, dict) else {}
        fields = {f"{name}{mark}{key}": item for key, item in inner.items()}
        if fields and fields.keys().isdisjoint(record) and fields.keys().isdisjoint(found):
            found |= fields
        else:
            found[name] = value
    return found
