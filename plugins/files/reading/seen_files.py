"""Finds what is new in a source, using the saved state of the files that earlier runs have read.

An entry is `[content, inode, *ReadBytes]`, keyed by the id of the input file. `content` identifies what was read: the
bytes up to `end` of a plain file, or the whole of any other.

Logs are rotated and later compressed: `app.log` becomes `app.log.1`, then `app.log.2.gz`. So a file may have its entry
under an earlier name. The entry applies if the content matches.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from plugins.files.reading.edits import ReadBytes, ReadRecorder
from plugins.files.reading.lines import find_resume_offset
from plugins.files.reading.shards import Segment, pin_segment
from plugins.files.stores.inputs import InputFile, compute_fingerprint, hash_content, hash_text

_ROTATED_NAME = re.compile(r"(?P<name>.+?)(?P<sign>[._-])(?P<number>\d[\d._-]*)(?P<suffix>(?:\.[A-Za-z]\w*)?)")

Rereads = Literal["none", "same-size", "all"]
OffsetToPosition = Callable[[InputFile, int], int | None]
"""Gives the position in a compressed file after this many decompressed bytes; None if the format cannot tell."""


class UnreadSegments(NamedTuple):
    """The parts of the files that a run must read.

    `new`: what no run has read. `replaced`: files that may repeat old records. `seen_files`: for the next run.
    `cut_lines`: the beginnings of the lines that were read before they were complete.
    `entry_ids`: for each file that begins with what a run has read, the id that it had then.
    `unverified_files`: the files among them that may have been edited; see `ReadRecorder.unverified`.
    """

    new: list[Segment]
    replaced: list[Segment]
    seen_files: dict[str, Any]
    cut_lines: list[Segment]
    entry_ids: dict[str, str]
    unverified_files: dict[str, bool]


def find_unread_segments(
    inputs: Sequence[InputFile],
    seen_files: Mapping[str, Any],
    find_end: Callable[[InputFile], int],
    to_position: OffsetToPosition,
    *,
    rereads: Rereads,
) -> UnreadSegments:
    """Find the segments that no run has read. `find_end`: gives the end of the records in a plain file.

    `rereads`: which files count as replaced if they were written to, and have no checksum that could rule out an edit.
    """
    entry_ids = {input_file.id: name for input_file in inputs if (name := _find_seen_entry_id(input_file, seen_files))}
    if rereads != "none":
        for input_file, earlier_end in _list_unverifiable_files(inputs, seen_files, entry_ids):
            if rereads == "all" or earlier_end is None or earlier_end == find_end(input_file):
                del entry_ids[input_file.id]
    recorder = ReadRecorder()
    result = UnreadSegments([], [], {}, [], entry_ids, recorder.unverified)
    moved = {entry_id for file_id, entry_id in entry_ids.items() if file_id != entry_id}

    for input_file in inputs:
        end = find_end(input_file) if input_file.is_plain else None
        start: int | None = None
        # In a first run all files count as replaced, so that a start value of the cursor applies to them. Later, a file
        # is new if its name is, or if the file that had this name was rotated to another one.
        is_new = seen_files and (input_file.id not in seen_files or input_file.id in moved)
        earlier = None

        if old_id := entry_ids.get(input_file.id):  # the file begins with what a run has read
            earlier = ReadBytes(*seen_files[old_id][2:])
            read = earlier.end
            if read is None or (end is not None and end <= read):
                # Nothing was appended. The entry changes only if the file was renamed or written to.
                if old_id != input_file.id or earlier.is_outdated(input_file):
                    recorded = recorder.record_read(input_file, read, earlier)
                    result.seen_files[input_file.id] = _make_seen_entry(input_file, recorded)
                continue

            start = find_resume_offset(input_file, read) if input_file.is_plain else to_position(input_file, read)
            is_new = start is not None  # otherwise the compressed file is read again from its start
            if input_file.is_plain and (start or 0) < read:  # the last line that was read has grown
                result.cut_lines.append(Segment(input_file, start, read))

        segment = pin_segment(input_file, start, end)
        if is_new:
            result.new.append(segment)
        else:
            result.replaced.append(segment)
        result.seen_files[input_file.id] = _make_seen_entry(input_file, recorder.record_read(input_file, end, earlier))
    return result


def _list_unverifiable_files(
    inputs: Sequence[InputFile], seen_files: Mapping[str, Any], entry_ids: Mapping[str, str]
) -> Iterator[tuple[InputFile, int | None]]:
    """Yield the files that may hide an edit under their old name, each with the end of what was read."""
    for input_file in inputs:
        if entry_ids.get(input_file.id) == input_file.id:
            earlier = ReadBytes(*seen_files[input_file.id][2:])
            if earlier.may_hide_edit(input_file):
                yield input_file, earlier.end


def _make_seen_entry(input_file: InputFile, read: ReadBytes) -> list[Any]:
    return [_identify_read_part(input_file, read.end), input_file.file.inode, *read]


def _identify_read_part(input_file: InputFile, end: int | None) -> str:
    """Identify the content up to `end`. None: the whole file."""
    if end is not None:
        return compute_fingerprint(input_file, end)
    if input_file.content_id or not input_file.file.unsplittable:
        return input_file.content_id
    return hash_text(input_file.file.version) if input_file.file.version else hash_content(input_file)


def _find_seen_entry_id(input_file: InputFile, seen_files: Mapping[str, Any]) -> str:
    """Return the id of the entry that matches the file, or "" if there is none."""
    for name, renamed in _list_earlier_names(input_file.label):
        entry = seen_files.get(hash_text(name))
        if not entry:
            continue
        content, inode, *rest = entry
        if renamed and inode != input_file.file.inode:
            continue

        read = ReadBytes(*rest)
        is_untouched = input_file.file.is_remote and name == input_file.label and inode == input_file.file.inode
        if is_untouched or (content == _identify_read_part(input_file, read.end) and not read.is_edited(input_file)):
            return hash_text(name)
    return ""


def _list_earlier_names(name: str) -> Iterator[tuple[str, bool]]:
    """Yield the names of a log before rotation. The flag marks weak evidence, so the inode must match too.

    A log may also be copied and then truncated.
    """
    yield name, False
    compression_suffix = next(filter(name.endswith, (".gz", ".bz2", ".xz", ".zst")), "")
    plain = name.removesuffix(compression_suffix)
    if compression_suffix:
        yield plain, False
    if match := _ROTATED_NAME.fullmatch(plain):
        yield match["name"] + match["suffix"], False
        if match["number"].isdigit() and (number := int(match["number"])) > 1:
            before = f"{number - 1:0{len(match['number'])}}"
            earlier = f"{match['name']}{match['sign']}{before}{match['suffix']}"
            yield earlier + compression_suffix, True
            if compression_suffix:
                yield earlier, False
