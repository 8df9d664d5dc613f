"""Finds what is new in a source, using notes on what earlier runs have read.

A note is `[end, content, inode]`, keyed by the id of the unit. `content` identifies what was read: the bytes up to
`end` of a plain file, or the whole of any other unit.

Logs are renamed when they are full, and packed later: `app.log` becomes `app.log.1`, then `app.log.2.gz`. So a file may
have its note under an earlier name. The note applies if the content matches.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from plugins.files.reading.lines import begin_of_line
from plugins.files.reading.shards import Segment, content_of
from plugins.files.stores.inputs import Unit, digest, fingerprint, id_of

_PACKED = re.compile(r"(?P<name>.*?)(?P<packed>\.(?:gz|bz2|xz)|)")
_NUMBERED = re.compile(r"(?P<name>.+?)(?P<sign>[._-])(?P<number>\d[\d._-]*)(?P<suffix>(?:\.[A-Za-z]\w*)?)")

Behind = Callable[[Unit, int], int | None]
"""The position in a packed unit after this many unpacked bytes; None if the format cannot tell."""


class Unread(NamedTuple):
    """`new`: what no run has read. `replaced`: files that may repeat old records. `notes`: for the next run."""

    new: list[Segment]
    replaced: list[Segment]
    notes: dict[str, Any]


def unread(found: Sequence[Unit], notes: Mapping[str, Any], end_of: Callable[[Unit], int], behind: Behind) -> Unread:
    """`end_of`: where the records of a plain file end."""
    result = Unread([], [], {})
    noted = {unit.id: name for unit in found if (name := _noted(unit, notes))}
    moved = {name for unit, name in noted.items() if unit != name}
    for unit in found:
        end = end_of(unit) if unit.plain else None
        start: int | None = None
        fresh = notes and (unit.id not in notes or unit.id in moved)
        if old := noted.get(unit.id):
            read = notes[old][0]
            if read is None or (end is not None and end <= read):
                if old != unit.id:
                    result.notes[unit.id] = _note(unit, end)
                continue
            start = begin_of_line(unit, read) if unit.plain else behind(unit, read)
            fresh = start is not None
        (result.new if fresh else result.replaced).append(Segment(unit, start, end, content_of(unit, end)))
        result.notes[unit.id] = _note(unit, end)
    return result


def _note(unit: Unit, end: int | None) -> list[Any]:
    return [end, fingerprint(unit, end) if end is not None else _whole(unit), unit.file.inode]


def _whole(unit: Unit) -> str:
    """Identifies a file that this run reads to its end."""
    if unit.content or not unit.file.whole:
        return unit.content
    return id_of(unit.file.version) if unit.file.version else digest(unit)


def _noted(unit: Unit, notes: Mapping[str, Any]) -> str:
    """The id of the note that fits the unit; "" if there is none."""
    for name, renamed in _names(unit.name):
        note = notes.get(id_of(name))
        if note and (not renamed or note[2] == unit.file.inode) and _fits(unit, *note[:2]):
            return id_of(name)
    return ""


def _names(name: str) -> Iterator[tuple[str, bool]]:
    """Possible earlier names of a log. The flag says that the name is weak evidence, so the inode must match too.

    A log may also be copied and then emptied.
    """
    yield name, False
    match = _PACKED.fullmatch(name)
    plain, packed = (match["name"], match["packed"]) if match else (name, "")
    if packed:
        yield plain, False
    if match := _NUMBERED.fullmatch(plain):
        yield match["name"] + match["suffix"], False
        if match["number"].isdigit() and (number := int(match["number"])) > 1:
            before = f"{number - 1:0{len(match['number'])}}"
            earlier = f"{match['name']}{match['sign']}{before}{match['suffix']}"
            yield earlier + packed, True
            if packed:
                yield earlier, False


def _fits(unit: Unit, end: int | None, content: str) -> bool:
    """Whether the unit begins with what was read."""
    return content == (_whole(unit) if end is None else fingerprint(unit, end))
