"""XML documents as a source. Positions count the records, and the elements outside them that are left out.

The document is streamed, and each element is dropped once it has been read. The parser loads no DTD and no external
entity. libxml2 limits the expansion of internal entities, the depth of nesting and the length of a text.
"""

import codecs
import collections
import contextlib
import itertools
import re
from collections.abc import Collection, Iterator, Sequence
from typing import IO, Annotated, Any

from collect_node._data import types
from collect_node._plugin.notices import as_warning
from collect_node._plugin.options import require_package
from collect_node.plugin import CollectRequest, Field, Permanent, Record, about
from plugins.files.formats.json_types import TypedJsonOptions
from plugins.files.formats.sequence import Items, SequenceReader, SequenceSource
from plugins.files.formats.xml_rows import (
    MAX_REPORTED_NAMES,
    Element,
    ElementTally,
    RowChoice,
    choose_rows,
    get_local_name,
)
from plugins.files.reading.inference import infer_column_type
from plugins.files.reading.lines import MAX_LINE_BYTES
from plugins.files.reading.shards import Segment, spread_evenly
from plugins.files.reading.source import FilterFactory
from plugins.files.reading.versions import doubt_versions
from plugins.files.stores.inputs import InputFile
from plugins.shared.text.decoding import (
    STRICT,
    UTF8,
    EncodingOption,
    check_encoding_label,
    decode_text,
    detect_unicode_form,
    find_codec,
    find_xml_labels,
)
from plugins.shared.text.guessing import explain_undecodable

BLOCK_BYTES = 1 << 16
SAMPLE_BYTES = 1 << 20
"""The first bytes of a document, which show its record element and the elements that repeat."""
MAX_RECORD_ELEMENTS = 1_000_000
_XSI = "{http://www.w3.org/2001/XMLSchema-instance}"
_PARSER_LIMITS = {
    "Text node too long|Buffer size limit|too big found|length too long|value too long": (
        "has a text, an attribute or a comment above the limit of 10 MB"
    ),
    "Name too long": "has a name above the limit of 50,000 bytes",
    "Excessive depth": "is nested more deeply than the limit of 256 levels; it may be an XML bomb",
    "entity amplification|entity reference loop|entity nesting": (
        "has entities that expand without end, or beyond the limit of 1 MB and five times its size; "
        "it may be an XML bomb"
    ),
}
"""The messages with which libxml2 reports its limits, and what they say about the document."""
_MARKUP_DECLARATION = re.compile(r"\s*<![A-Z]")
_ATTRIBUTE_DEFAULT = re.compile(rb"""<!ATTLIST \S+ (?!xmlns)[^>"']*["']""")


class XmlOptions(TypedJsonOptions, kw_only=True):
    records: Annotated[
        str,
        about("The element that makes a row: its name, or the end of its path. By default detected.", "channel/item"),
    ] = ""
    lists: Annotated[
        list[str], about("Elements that always become lists, even in a row that has only one.", ["category"])
    ] = []
    infer: Annotated[
        bool, about("Infer the types of the other fields, for sinks that store types. If not, they are text.", False)
    ] = True
    encoding: EncodingOption = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        require_package("path", "lxml", "xml")
        check_encoding_label(self.encoding)


def _choose_codec(head: bytes, stated: str) -> str:
    """Choose the codec of a document from its first bytes and the option `encoding`. A file is not read by a guess."""
    if form := detect_unicode_form(head)[0]:
        return form
    if stated:
        return find_codec(stated)

    declared = next(map(find_codec, find_xml_labels(head)), "")
    if not declared or declared.startswith(("utf-16", "utf-32")):  # the declaration was readable as ASCII
        return UTF8
    whole_elements = head[: head.rfind(b">") + 1]
    is_mislabelled_utf8 = not whole_elements.isascii() and decode_text(whole_elements).encoding == UTF8
    return UTF8 if is_mislabelled_utf8 else declared


def _read_utf8_blocks(stream: IO[bytes], name: str, stated: str) -> Iterator[bytes]:
    """Yield a document in blocks of UTF-8. Raises Permanent for bytes that are invalid in its encoding."""
    block = stream.read(BLOCK_BYTES)
    codec = _choose_codec(block, stated)
    decoder = codecs.getincrementaldecoder(codec)(STRICT)
    try:
        while block:
            yield decoder.decode(block).encode()
            block = stream.read(BLOCK_BYTES)
    except UnicodeDecodeError:
        raise Permanent(f"{name}: the file is {explain_undecodable(codec, block)}", code="encoding") from None


def parse_blocks(input_file: InputFile, encoding: str) -> Iterator[Iterator[tuple[str, Element]]]:
    """Yield the start and end events of each block of a document. `encoding`: the option. Raises CollectError."""
    from lxml import etree

    parser = etree.XMLPullParser(  # do not set `collect_ids=False`: libxml2 then loads external DTDs
        ("start", "end"), resolve_entities="internal", no_network=True, remove_comments=True, remove_pis=True,
        encoding=UTF8,
    )  # fmt: skip
    with input_file.open() as stream:
        try:
            for block in _read_utf8_blocks(stream, input_file.name, encoding):
                parser.feed(block)
                for entry in parser.feed_error_log.filter_types(etree.ErrorTypes.WAR_UNDECLARED_ENTITY):
                    raise _build_syntax_error(input_file.name, f"{entry.message}, line {entry.line}")
                yield parser.read_events()
            parser.close()
        except etree.XMLSyntaxError as error:
            raise _build_syntax_error(input_file.name, error.msg) from None
    yield parser.read_events()


def _build_syntax_error(name: str, reason: str) -> Permanent:
    for message, problem in _PARSER_LIMITS.items():
        if re.search(message, reason):
            return Permanent(f"{name}: the XML {problem}, and is not read", code="source-damaged")
    hint = "; external entities and DTDs are never loaded" if "entity" in reason.lower() else ""
    return Permanent(f"{name}: this is not valid XML: {reason}{hint}", code="source-damaged")


def read_head(input_file: InputFile, encoding: str) -> Element:
    """Return the root element with the content of the first `SAMPLE_BYTES`. Raises CollectError."""
    root = None
    with contextlib.closing(parse_blocks(input_file, encoding)) as blocks:  # type: ignore[type-var]
        for events in itertools.islice(blocks, SAMPLE_BYTES // BLOCK_BYTES):
            if root is None:
                root = next(events, (None, None))[1]
    if root is None:
        raise _build_syntax_error(input_file.name, "there is no element in the first megabyte")

    dtd = root.getroottree().docinfo.internalDTD
    if dtd is not None:
        _refuse_entities_with_elements(dtd, input_file.name)
    return root


def _refuse_entities_with_elements(dtd: Any, name: str) -> None:
    """Raise Permanent for an entity that contains elements. The parser reports them only where it is first used."""
    for entity in dtd.iterentities():
        if "<" in (entity.content or "") and not _MARKUP_DECLARATION.match(entity.content):
            raise Permanent(
                f"{name}: the entity {entity.name} contains elements, which is not supported; expand it "
                "first, for example with `xmllint --noent`",
                code="format",
            )


def has_attribute_defaults(root: Element) -> bool:
    """Check whether the DTD gives attributes defaults. The parser cannot apply them without loading external DTDs."""
    from lxml import etree

    tree = root.getroottree()
    return tree.docinfo.internalDTD is not None and bool(_ATTRIBUTE_DEFAULT.search(etree.tostring(tree)))


def _follows_text(element: Element, *, is_record: bool) -> bool:
    """Check for text between an element and its previous sibling, or after the last child of a container."""
    before = element.getprevious()
    if before is not None and (before.tail or "").strip():
        return True
    return not is_record and len(element) > 0 and bool((element[-1].tail or "").strip())


class RecordBuilder:
    """Turns elements into records. `lists`: the names of the elements that always become lists."""

    def __init__(self, lists: Sequence[str]) -> None:
        self._lists = frozenset(lists)
        self.repeated: set[tuple[str, str]] = set()
        """The tags of parent and child that become lists too."""
        self._namespace = ""

    def build_record(self, element: Element) -> Record:
        self._namespace = element.tag[: element.tag.find("}") + 1]
        value = self._convert_element(element)
        return value if isinstance(value, dict) else {get_local_name(element.tag): value}

    def _convert_element(self, element: Element) -> Any:
        """Return the text of a plain element, or else its attributes, its children and its `#text` as a dict."""
        attributes = element.items()
        text = element.text
        if not (attributes or len(element)):
            return text

        fields: Record = {
            f"@{self._name_attribute(element, key)}": value for key, value in attributes if key != f"{_XSI}nil"
        }
        # Whitespace between children is only indentation. In mixed content, `#text` includes the children's text.
        has_own_text = not len(element) or (text and not text.isspace())
        for child in element:
            name = self._name_element(child)
            value = self._convert_element(child)
            if name not in fields:
                fields[name] = [value] if name in self._lists or (element.tag, child.tag) in self.repeated else value
            elif isinstance(fields[name], list):
                fields[name].append(value)
            else:
                fields[name] = [fields[name], value]
            if not has_own_text:
                tail = child.tail
                has_own_text = tail and not tail.isspace()

        text = "".join(element.itertext()) if has_own_text else ""
        if text:
            return fields | {"#text": text} if fields else text
        return fields or None

    def _name_element(self, element: Element) -> str:
        tag: str = element.tag
        if tag[0] != "{":
            return tag
        is_own = element.prefix is None or tag.startswith(self._namespace or "}")
        return get_local_name(tag) if is_own else f"{element.prefix}:{get_local_name(tag)}"

    @staticmethod
    def _name_attribute(element: Element, key: str) -> str:
        if key[0] != "{":
            return key
        namespace, _, name = key[1:].rpartition("}")
        return f"{next((prefix for prefix, uri in element.nsmap.items() if prefix and uri == namespace), 'xml')}:{name}"


class XmlReader(SequenceReader):
    """Reads the records of one document."""

    options: XmlOptions
    _choice: RowChoice | None
    """The detected rows; None if the option `records` names them."""

    def _open_segment(self, segment: Segment, make_filter: FilterFactory | None) -> None:
        root = read_head(self._input_file, self.options.encoding)
        self._choice = None if self.options.records else choose_rows(root, self._name)
        wanted = self._choice.path if self._choice else self.options.records
        if self._choice and self._choice.note:
            self.notes.append(self._choice.note)
        steps = [step.rpartition(":")[2] for step in wanted.removeprefix("//").rstrip("/").split("/")]
        self._path = "/".join(steps if steps[0] == "" else ["", *steps])
        self._is_absolute = steps[0] == ""

        self._builder = RecordBuilder(self.options.lists)
        if has_attribute_defaults(root):
            problem = "the default values of attributes in its DTD are not filled in"
            self.warnings = [
                as_warning(f"{self._name}: {problem}; to get them, convert the file with `xmllint --dtdattr`")
            ]

        for parent in root.iter():
            if len(parent) > 1:
                counts = collections.Counter(child.tag for child in parent)
                self._builder.repeated.update((parent.tag, tag) for tag, count in counts.items() if count > 1)
        super()._open_segment(segment, make_filter)

    def _read_items(self, start: int) -> Items:
        for item, size in itertools.islice(self._read_elements(), start, None):
            yield (item if isinstance(item, str) else self._builder.build_record(item)), size

    def _read_elements(self) -> Iterator[tuple[Element, int]]:
        """Yield each record element, or the reason why an element is left out."""
        record = None  # the record element that is open
        paths = [""]  # the paths of the open elements, down to the record
        others = dict[str, None]()  # the paths of the elements with values outside the records
        tally = ElementTally()
        inner_events = 0  # two for each element in the open record
        pending = size = 0  # bytes since an element was last dropped: with and without the latest block

        for events in parse_blocks(self._input_file, self.options.encoding):
            for event, element in events:
                if record is not None and element is not record:
                    inner_events += 1
                    continue
                if event == "start":
                    paths.append(f"{paths[-1]}/{get_local_name(element.tag)}")
                    is_match = paths[-1] == self._path if self._is_absolute else paths[-1].endswith(self._path)
                    record = element if is_match else None
                    inner_events = 0
                    continue

                # A record ends, or an element outside the records.
                path = paths.pop()
                parent = element.getparent()
                if _follows_text(element, is_record=record is not None):
                    yield "a text is outside the rows", 20
                if record is not None:
                    # The size is an estimate, because the parser reports no byte offsets.
                    yield record, size + 20 * inner_events + 20
                    tally.rows += 1
                elif parent is not None:
                    tally.add_element(path, element)
                    if element.attrib or (element.text or "").strip():
                        yield _report_outside_element(path, others), 20

                # Free the elements that were read.
                record = None
                pending = size = 0
                while parent is not None and element.getprevious() is not None:
                    del parent[0]

            size = pending
            pending += BLOCK_BYTES
            self._check_element_size(paths[-1], pending, inner_events)

        self._check_rows(tally, others)

    def _check_rows(self, tally: ElementTally, others: Collection[str]) -> None:
        """Raise Permanent if the whole document shows that the rows were named wrongly, or detected too early."""
        if self._choice:
            self._choice.check_lists(tally, self._name)
        elif others and not tally.rows:
            problem = f"there is no element {self.options.records!r}; correct the option records"
            raise Permanent(f"{self._name}: {problem}; there is: {', '.join(others)}", code="records")

    def _check_element_size(self, path: str, size: int, events: int) -> None:
        if size > MAX_LINE_BYTES or events > 2 * MAX_RECORD_ELEMENTS:
            problem = f"{path} is larger than 64 MiB or has more than {MAX_RECORD_ELEMENTS:,} elements"
            raise Permanent(f"{self._name}: {problem}; set records to an element inside it", code="records")


def _report_outside_element(path: str, reported: dict[str, None]) -> str:
    """Return the reason why an element is left out. Only the first paths are named, and are added to `reported`."""
    if len(reported) < MAX_REPORTED_NAMES:
        reported[path] = None
    return f"{path if path in reported else 'an element'} is outside the rows"


class XmlSource(SequenceSource[XmlOptions]):
    """Elements of XML documents."""

    defining_options = SequenceSource.defining_options | {"types", "records", "lists", "infer", "encoding"}
    Reader = XmlReader
    suffixes = (".xml",)
    has_types = False

    def _plan_schema(self, request: CollectRequest, segments: Sequence[Segment]) -> None:
        """Also check that the files agree on a detected record element, and that no version would become a number."""
        files = [] if self.options.records else [segment.input_file for segment in spread_evenly(segments)]
        paths = {choose_rows(read_head(file, self.options.encoding), file.name).path: file.name for file in files}
        if len(paths.keys() - {""}) > 1:
            listed = ", ".join(f"{path} in {name}" for path, name in paths.items() if path)
            raise Permanent(
                f"the files suggest different elements as rows: {listed}; set the option records", code="records"
            )
        if not request.needs_schema:
            return

        self.schema, columns = self._sample_columns(segments)
        inferred = (field.name for field in self.schema.fields if field.inferred and field.type == types.TEXT)
        texts = {name: columns[name] for name in inferred if name in columns}
        if self.options.infer and (doubt := doubt_versions(request, texts, self._ask_for_uses)):
            self.context.report(doubt)

    def _infer_field(self, name: str, values: list[Any], *, is_partition: bool) -> Field:  # noqa: ARG002 -- a hook
        if not all(isinstance(value, str | None) for value in values):
            return Field(name, types.JSON, inferred=True)
        return Field(name, infer_column_type(name, values) if self.options.infer else types.TEXT, inferred=True)
