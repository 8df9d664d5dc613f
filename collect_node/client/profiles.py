"""Chooses the type of a column from all of its values, in memory that does not grow with their number.

A column gets the narrowest type that holds all of its values. Lists with one type of item become `list`, and dicts that
all have the same keys become `struct`. Other nested values are `json`. If no type holds all values, the rule for JSON
files applies: see `choose_commonest_type`.
"""

import datetime as dt
from collections import Counter
from collections.abc import Collection, Sequence
from decimal import Decimal
from itertools import chain
from typing import Any

from collect_node._data import types
from collect_node._data.types import Field, Type
from collect_node._data.values import choose_commonest_type, infer_type
from collect_node._plugin.evolution import MAX_FIELDS
from collect_node.client.rows import NanosecondText

_NUMBER_KINDS = {*types.INTEGER_RANGES, *types.FLOAT_KINDS, "decimal"}
_JSON_TYPES = {types.NULL, types.BOOLEAN, types.INT64, types.FLOAT64, types.TEXT, types.JSON}
"""For these, Python's classes say no more than a JSON file does. The next copy may need a wider column."""
_MAX_DEPTH = 10
"""Values that are nested more deeply are `json`."""


class ColumnProfile:
    """What the values of one column, of the items of its lists, or of one key of its dicts have been so far."""

    def __init__(self, depth: int = 0) -> None:
        self._depth = depth
        self._counts = Counter[Type]()
        self._has_python_values = False
        self._has_large_integers = False
        self._lists = 0
        self._items: ColumnProfile | None = None
        self._dicts = 0
        self._members: dict[str, ColumnProfile] = {}
        self._is_irregular = False

    def add_type(self, declared: Type, count: int) -> None:
        """Record `count` values of a column that declares its type."""
        self._counts[declared] += count

    def add_values(self, values: Sequence[Any]) -> None:
        """Record values that `normalize_field` has returned."""
        self._has_python_values = True
        classes = set(map(type, values))
        for value_class in classes - {type(None)}:
            group: list[Any] = [value for value in values if type(value) is value_class]
            if value_class in (list, dict) and self._depth == _MAX_DEPTH:
                self._counts[types.JSON] += len(group)
            elif value_class is list:
                self._add_lists(group)
            elif value_class is dict:
                self._add_dicts(group)
            else:
                self._add_scalars(group)

    def _add_scalars(self, group: Sequence[Any]) -> None:
        first = group[0]
        if type(first) is NanosecondText:
            self._counts.update(value.value_type for value in group)
        elif type(first) is dt.datetime:
            zones = Counter(value.tzinfo for value in group)
            self._counts.update({Type("timestamp" if zone else "datetime"): count for zone, count in zones.items()})
        elif type(first) is int:
            limits = [min(group), max(group)]
            self._has_large_integers |= max(map(abs, limits)) > 2**53
            self._counts[infer_type(limits)] += len(group)
        else:
            self._counts[infer_type(group if type(first) is Decimal else [first])] += len(group)

    def _add_lists(self, lists: Sequence[list[Any]]) -> None:
        self._lists += len(lists)
        self._items = self._items or ColumnProfile(self._depth + 1)
        self._items.add_values(list(chain.from_iterable(lists)))

    def _add_dicts(self, dicts: Sequence[dict[str, Any]]) -> None:
        if not self._dicts and len(dicts[0]) <= MAX_FIELDS:
            self._members = {name: ColumnProfile(self._depth + 1) for name in dicts[0]}
        self._dicts += len(dicts)
        names = self._members.keys()
        self._is_irregular |= not names or any(value.keys() != names for value in dicts)
        if not self._is_irregular:
            for name, member in self._members.items():
                member.add_values([value[name] for value in dicts])

    def choose_field(self, name: str) -> Field:
        """Return the column. It is `inferred` if a value may not fit, or if a JSON file would give it the same type."""
        counts = self._count_types()
        if (common := self._find_common_type(counts)) is not None:
            is_widened = common == types.FLOAT64 and len(counts) > 1
            return Field(name, common, inferred=is_widened or (self._has_python_values and common in _JSON_TYPES))

        # No type holds all values, so the commonest kind decides. All numbers count as one, and nested values as JSON.
        kinds = Counter[Type]()
        number = self._find_common_type([each for each in counts if each.kind in _NUMBER_KINDS])
        for each, count in counts.items():
            kind = types.JSON if each.kind in types.NESTED_KINDS else each
            kinds[number if number and each.kind in _NUMBER_KINDS else kind] += count
        del kinds[types.NULL]
        return Field(name, choose_commonest_type(kinds), inferred=True)

    def _count_types(self) -> Counter[Type]:
        counts = self._counts.copy()
        if self._items is not None:
            item = self._items._find_item_type()  # noqa: SLF001 -- the same class
            counts[types.build_list_type(item) if item else types.JSON] += self._lists
        if self._dicts:
            members = {name: member._find_item_type() for name, member in self._members.items()}  # noqa: SLF001
            children = tuple(Field(name, member) for name, member in members.items() if member)
            is_struct = not self._is_irregular and len(children) == len(members)
            counts[Type("struct", children=children) if is_struct else types.JSON] += self._dicts
        return counts

    def _find_item_type(self) -> Type | None:
        """Return the type for a part of a nested value; None if the whole value has to be `json`."""
        common = self._find_common_type(self._count_types())
        return None if common in (types.NULL, types.JSON, types.DECIMAL) else common

    def _find_common_type(self, candidates: Collection[Type]) -> Type | None:
        kinds = {candidate.kind for candidate in candidates} - {"null"}
        mixes_floats = kinds.intersection(types.FLOAT_KINDS) and kinds.difference(types.FLOAT_KINDS)
        if kinds <= _NUMBER_KINDS and mixes_floats:
            return types.DECIMAL if "decimal" in kinds or self._has_large_integers else types.FLOAT64

        if "boolean" in kinds and len(kinds) > 1:  # True must not become 1 unreported
            return None

        common: Type | None = types.NULL
        for candidate in candidates:
            common = common and types.widen_type(common, candidate)
        return common
