"""Collects text files line by line, such as logs. A pattern may cut each line into fields."""

import re
from collections.abc import Iterator
from itertools import filterfalse, repeat
from re import _parser  # type: ignore[attr-defined]  # `re` has no public way to parse without compiling
from typing import Annotated

from collect_node._plugin.options import InvalidOption, OptionProblem, PluginUsage, about, report_ignored
from collect_node.plugin import Permanent, Record
from plugins.files.formats.line_source import LineReader, LineSource, split_lines
from plugins.files.reading.source import BATCH_RECORDS, FileOptions, FileSource, ReadResult
from plugins.files.stores.charset import check_encoding_name
from plugins.shared.text.guessing import explain_undecodable


class LinesOptions(FileOptions, kw_only=True):
    field: Annotated[str, about("The field for the line.", "message")] = "line"
    pattern: Annotated[
        str,
        about(
            "A regular expression for whole lines. Its named groups become the fields, instead of `field`.",
            r"(?P<ip>\S+) \S+ \S+ \[(?P<time>[^]]+)\] (?P<request>.*)",
        ),
    ] = ""
    encoding: Annotated[str, about("The encoding of the text.", "latin-1")] = "utf-8"

    def __post_init__(self) -> None:
        super().__post_init__()
        check_encoding_name(self.encoding)
        try:
            # Do not compile it: this runs in the node, and each wide character class takes milliseconds.
            groups = _parser.parse(self.pattern).state.groupdict
        except (re.error, OverflowError, RecursionError) as error:
            raise InvalidOption("pattern", f"is not a regular expression: {error}") from None
        if self.pattern and not groups:
            raise InvalidOption("pattern", "has no named group", remedy="name the parts, as in (?P<ip>[0-9.]+)")

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        yield from super().find_ignored(usage)
        if self.pattern and self.field != "line":
            yield report_ignored("field", "with pattern, whose groups name the fields")


class TextReader(LineReader):
    """Reads lines. Blank lines are skipped."""

    options: LinesOptions

    def _parse_lines(self, text: bytes, lines: int, chunk: ReadResult) -> list[Record]:  # noqa: ARG002 -- for others
        raw = split_lines(text, self.line_end)
        field = self.options.field
        try:
            decoded = list(map(bytes.decode, raw) if self.encoding == "utf-8" else map(str, raw, repeat(self.encoding)))
        except UnicodeDecodeError:
            decoded = [line for item in raw if (line := self._decode_line(item, chunk)) is not None]

        non_blank = filterfalse(str.isspace, decoded)
        if not self.options.pattern:
            return [{field: line.rstrip("\r\n")} for line in non_blank]

        try:
            match = re.compile(self.options.pattern).fullmatch
        except re.error as error:  # such as a look-behind of variable width, which the parser accepts
            raise Permanent(f"pattern is not a regular expression: {error}", code="options") from None
        matches = [(line, match(line.rstrip("\r\n"))) for line in non_blank]
        for line, item in matches:
            if item is None:
                self.reject_line(line.encode(self.encoding), "the line does not match the pattern", chunk)
        return [item.groupdict() for _, item in matches if item is not None]

    def _decode_line(self, line: bytes, chunk: ReadResult) -> str | None:
        try:
            return line.decode(self.encoding)
        except UnicodeDecodeError:
            self.reject_line(line, explain_undecodable(self.encoding, line), chunk)
            return None


class LinesSource(LineSource[LinesOptions]):
    """Lines of text files, such as logs, plain or compressed."""

    defining_options = FileSource.defining_options | {"field", "pattern", "encoding"}
    Reader = TextReader
    default_batch_records = 4 * BATCH_RECORDS  # a record is small, so the overhead per batch matters
    suffixes = (".log", ".txt")
    log_modes = FileSource.modes
    recurring_share = 0.5  # each log may have a line such as "started"
