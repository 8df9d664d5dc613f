"""Finds an index that serves a sink, whatever its name, and creates one if the collection has none."""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeAlias

from collect_node.plugin import Permanent
from plugins.mongodb.connection import UNAUTHORIZED, Collection

Index: TypeAlias = Mapping[str, Any]
"""An entry of the command `listIndexes`."""
INDEX_CONFLICTS = (85, 86)
"""IndexOptionsConflict and IndexKeySpecsConflict: the server takes a new index for a variant of an existing one."""


async def find_index(
    collection: Collection, fields: Sequence[str], *, unique: bool = False, other_than: str = ""
) -> Index | None:
    """Return an index that finds every document by these fields.

    `unique`: it must also make them a key. `other_than`: the name of an index to pass over.
    """
    indexes = [index async for index in await collection.list_indexes() if index["name"] != other_than]
    candidates = [index for index in indexes if _has_fields(index, fields, unique=unique)]
    if not candidates:
        return None
    collation = (await collection.options()).get("collation")
    return next((index for index in candidates if not _explain_unusable(index, collation, unique=unique)), None)


async def ensure_index(
    collection: Collection, fields: Sequence[str], *, unique: bool = False, name: str = "", direction: int = 1
) -> None:
    """Create an index, unless `find_index` finds one. Existing indexes are never changed.

    Args:
        collection: It is created if it is missing.
        fields: The fields by which documents are looked up.
        unique: Whether the fields are a key.
        name: The name of a new index; by default MongoDB's. It gets a suffix if another index has it.
        direction: The order of a new index, 1 or -1.

    Raises:
        Permanent: Documents have equal keys, or the server allows no further index on these fields.

    """
    from pymongo.errors import DuplicateKeyError

    try:
        index = await find_index(collection, fields, unique=unique)
        if index is None:
            await _create_index(collection, [(field, direction) for field in fields], name, unique=unique)
        elif unique:
            await _wait_for_build(collection, index)
    except DuplicateKeyError:
        raise Permanent(
            f"several documents of {collection.name!r} have the same {', '.join(fields)}, or none; "
            "correct or delete them, or choose another key",
            code="key",
        ) from None


async def ensure_key_index(collection: Collection, key: Sequence[str], *, name: str = "", direction: int = 1) -> None:
    """Call `ensure_index` for the key of an upsert. `_id` is unique already."""
    if list(key) != ["_id"]:
        await ensure_index(collection, key, unique=True, name=name, direction=direction)


def list_directions(index: Index) -> list[tuple[str, int]]:
    """List the fields of an index from `find_index`, each with 1 or -1. A shell may have stored other numbers."""
    return [(field, 1 if order > 0 else -1) for field, order in index["key"].items()]


@contextlib.contextmanager
def ignore_failure(*codes: int) -> Iterator[None]:
    """Suppress the server's errors with these codes."""
    from pymongo.errors import OperationFailure

    try:
        yield
    except OperationFailure as error:
        if error.code not in codes:
            raise


def _has_fields(index: Index, fields: Sequence[str], *, unique: bool) -> bool:
    """Check the fields, whose order does not matter to a lookup. Further ones may follow, except in a key."""
    if not all(isinstance(order, int | float) for order in index["key"].values()):  # such as a text index
        return False
    names = list(index["key"])
    return set(names if unique else names[: len(fields)]) == set(fields)


def _explain_unusable(index: Index, collation: Any, *, unique: bool) -> str:
    """Return why an index on the right fields does not serve; "" if it does.

    `collation`: the collation of the collection.
    """
    if unique and not index.get("unique"):
        return "is not unique"
    if "partialFilterExpression" in index:
        return "is partial"
    if index.get("collation") != collation:
        return "has another collation than the collection"
    return "is hidden" if index.get("hidden") else ""


async def _create_index(collection: Collection, keys: list[tuple[str, int]], name: str, *, unique: bool) -> None:
    fields = [field for field, _ in keys]
    name = name or "_".join(f"{field}_{direction}" for field, direction in keys)
    for candidate in (name, f"{name}_collect"):
        with ignore_failure(*INDEX_CONFLICTS):
            await collection.create_index(keys, name=candidate, unique=unique)
            return

    if await find_index(collection, fields, unique=unique):  # somebody has just created it under another name
        return
    collation = (await collection.options()).get("collation")
    problems = [
        f"{index['name']!r} {_explain_unusable(index, collation, unique=unique)}"
        async for index in await collection.list_indexes()
        if _has_fields(index, fields, unique=unique)
    ]
    raise Permanent(
        f"the collection {collection.name!r} needs {'a unique' if unique else 'an'} index on {', '.join(fields)}, and "
        f"the server creates none beside the existing ones: {', '.join(problems) or f'{name!r} has other fields'}; "
        "change that index, or drop it",
        code="key",
    )


async def _wait_for_build(collection: Collection, index: Index) -> None:
    """Wait until a unique index is complete. It is listed during its build, which may still fail.

    A request for the same index joins the build, and does nothing if that has ended.
    """
    with ignore_failure(UNAUTHORIZED, *INDEX_CONFLICTS):
        await collection.create_index(list_directions(index), name=index["name"], unique=True)
