"""XML documents, as ElementTree writes and reads them, and hostile ones."""

import random
import xml.etree.ElementTree as ET
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Permanent
from collect_node.plugin.testing import FolderRoots, check_source
from plugins.files.formats import xml
from plugins.files.formats.xml import XmlOptions, XmlSource
from plugins.files.formats.xml_rows import choose_rows
from tests.plugins.files.typed_copy import copy_to_parquet
from tests.plugins.sample_data import collect_drops, collect_run

LAUGHS = "".join(f'<!ENTITY e{n + 1} "{f"&e{n};" * 10}">' for n in range(10))


async def read_xml(folder: Path, text: str, **options: Any) -> list[Any]:
    (folder / "x.xml").write_text(text)
    return (await collect_run(XmlSource, XmlOptions(path="x.xml", **options), folder))[1]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "shift_jis"])
async def test_generated_records_are_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str) -> None:
    monkeypatch.setattr(xml, "BLOCK_BYTES", 97)
    rng, root, expected = random.Random(1), ET.Element("{urn:a}export"), []
    for number in range(30):
        texts = ["".join(rng.choices(" <&>\"'\nü日😀]", k=5)) for _ in range(rng.randint(2, 4))]
        row = ET.SubElement(root, "{urn:a}row", id=str(number), note=texts[0])
        for text in texts[1:]:
            ET.SubElement(row, "{urn:a}tag").text = text
        expected.append({"@id": row.get("id"), "@note": row.get("note"), "tag": [child.text for child in row]})
    ET.ElementTree(root).write(tmp_path / "x.xml", encoding, xml_declaration=True)
    await check_source(
        XmlSource, XmlOptions(path="x.xml"), roots=FolderRoots(tmp_path), expected=expected, sizes=(7, 99)
    )


@pytest.mark.parametrize(
    ("text", "records", "expected"),
    [
        ("<orders><order><l>1</l><l>2</l></order></orders>", "", [{"l": ["1", "2"]}]),
        ("<r><meta>x</meta><data><a n='1'/><a n='2'/></data></r>", "", [{"@n": "1"}, {"@n": "2"}]),
        ("<rss><channel><title>t</title><item><a>1</a></item></channel></rss>", "", [{"a": "1"}]),
        ("<r><a><b>1</b><c/></a></r>", "", [{"b": "1", "c": None}]),
        ("<r><a>1</a><a>2</a></r>", "", [{"a": "1"}, {"a": "2"}]),
        ("<r/>", "", []),
        ("<r><a><x>1</x></a><b><x>2</x></b></r>", "b/x", [{"x": "2"}]),
        ("<r><x>1</x><b><x>2</x></b></r>", "/r/x", [{"x": "1"}]),
        ("<r><a><a>1</a></a></r>", "a", [{"a": "1"}]),
        ("<r><a><p u='m'>2</p><q>x<b>y</b><!--c-->z</q></a></r>", "a",
         [{"p": {"@u": "m", "#text": "2"}, "q": {"b": "y", "#text": "xyz"}}]),
        ("<r xmlns='u:a' xmlns:m='u:m'><a m:k='1' xml:lang='de'><t>1</t><m:t>2</m:t></a></r>", "a",
         [{"@m:k": "1", "@xml:lang": "de", "t": "1", "m:t": "2"}]),
        ("<!DOCTYPE r [<!ENTITY e 'é'>]><r><a>&e;<![CDATA[<]]></a></r>", "a", [{"a": "é<"}]),
        ("<!DOCTYPE r SYSTEM 'http://127.0.0.1:9/r.dtd'><r><a>1</a></r>", "a", [{"a": "1"}]),
    ],
)  # fmt: skip
async def test_elements_become_records(tmp_path: Path, text: str, records: str, expected: list[Any]) -> None:
    assert await read_xml(tmp_path, text, records=records) == expected


async def test_data_outside_the_records_is_reported(tmp_path: Path) -> None:
    await read_xml(tmp_path, "<r><day on='1'><a>1</a></day><total>1</total></r>", records="a")
    drops = await collect_drops(XmlSource, XmlOptions(path="x.xml", records="a"), tmp_path)
    assert [drop.reason for drop in drops] == ["/r/day is outside the rows", "/r/total is outside the rows"]


async def test_types_are_inferred(tmp_path: Path) -> None:
    await read_xml(tmp_path, "<r><a id='1'><zip>01067</zip><n/></a><a id='2'><zip>10115</zip><n>1.5</n></a></r>")
    copy = await copy_to_parquet(XmlSource, XmlOptions(path="x.xml"), tmp_path)
    assert copy.rows == [{"@id": 1, "zip": "01067", "n": None}, {"@id": 2, "zip": "10115", "n": 1.5}]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (f"<!DOCTYPE r [<!ENTITY e0 'ha'>{LAUGHS}]><r><a>&e10;</a></r>", "XML bomb"),
        (f"<!DOCTYPE r [<!ENTITY e '{'x' * 50_000}'>]><r><a>{'&e;' * 50_000}</a></r>", "XML bomb"),
        ("<a>" * 10_000, "XML bomb"),
        ("<!DOCTYPE r [<!ENTITY e SYSTEM 'file://SECRET'>]><r><a>&e;</a></r>", "external entities"),
        ("<!DOCTYPE r [<!ENTITY % p SYSTEM 'file://SECRET'>%p;]><r><a>&s;</a></r>", "external entities"),
        ("<!DOCTYPE r SYSTEM 'file://SECRET'><r><a>&s;</a></r>", "external entities"),
        ("<!DOCTYPE r SYSTEM 'file://SECRET'><r><a b='&s;'/></r>", "external entities"),
        ("<!DOCTYPE r [<!ENTITY e '<a>1</a>'>]><r>&e;&e;</r>", "entity e contains elements"),
        ("<r><a>1</a><a>2</a>", "not valid XML"),
        ("", "not valid XML"),
        ("<html><p>Sign in</p></html>", "a web page"),
        ("<r><a n='1'/><a n='2'/><b n='1'/><b n='2'/></r>", "one of /r/a, /r/b"),
    ],
    ids=lambda text: text[:30],
)
async def test_errors_name_the_problem(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "secret").write_text("<!ENTITY s 'hidden'>")
    with pytest.raises(Permanent, match=message):
        await read_xml(tmp_path, text.replace("SECRET", str(tmp_path / "secret")))


async def test_a_wrong_record_element_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(Permanent, match=r"no element 'b'.*/r/a"):
        await read_xml(tmp_path, "<r><a>1</a></r>", records="b")


async def test_text_between_the_records_is_reported(tmp_path: Path) -> None:
    assert await read_xml(tmp_path, "<r> <a>1</a>x<a>2</a> <a>3</a>y</r>") == [{"a": "1"}, {"a": "2"}, {"a": "3"}]
    drops = await collect_drops(XmlSource, XmlOptions(path="x.xml"), tmp_path)
    assert sum(drop.count for drop in drops) == 2


@pytest.mark.parametrize(("default", "expected"), [("'EUR'", True), ("#IMPLIED", False)])
def test_defaults_of_attributes_are_noticed(default: str, expected: bool) -> None:
    from lxml import etree

    root = etree.fromstring(f"<!DOCTYPE r [<!ATTLIST a unit CDATA {default}>]><r><a n='1'/></r>")
    assert xml.has_attribute_defaults(root) is expected


BALANCE = "<Balance><Kind>open</Kind><Sum>10</Sum></Balance>"
BOOKING = "<Booking><Payee>Baker</Payee><Sum>3</Sum></Booking>"
ORDER = "<Order><Name>a</Name><Price>1</Price></Order>"
HEADER = "<Header><Day>1</Day><Price>2</Price></Header>"


@pytest.mark.parametrize(
    "body",
    [
        BALANCE * 2 + BOOKING,
        BOOKING + BALANCE * 2,
        BALANCE + BOOKING + BALANCE,
        f"{HEADER}<Statement>{BALANCE * 2}<Booking payee='Baker' amount='3'/></Statement>",
        f"<Balances>{BALANCE * 2}</Balances>{BOOKING}",
        f"{BALANCE * 2}<Day>{BOOKING}</Day>",
        f"{BALANCE * 20}<Day>{BOOKING * 30}</Day>",
        f"<Header>{BALANCE * 20}</Header>{BOOKING}",
        f"<Booking id='7'>{BALANCE * 2}</Booking>",
        f"<Booking><Payee>Baker</Payee><Amount>3</Amount></Booking>{BALANCE * 2}",
        BALANCE * 30_000 + BOOKING * 2,  # the bookings come after the sample
    ],
    ids=range(11),
)
async def test_another_element_that_could_be_the_rows_stops_the_run(tmp_path: Path, body: str) -> None:
    with pytest.raises(Permanent, match=r"records to one of /r\S*/Balance, .*/Booking$"):
        await read_xml(tmp_path, f"<r>{body}</r>")
    assert await read_xml(tmp_path, f"<r>{body}</r>", records="Booking")


@pytest.mark.parametrize(
    ("text", "rows"),
    [
        (f"<r>{HEADER}{ORDER * 2}<Trailer><Count>2</Count></Trailer></r>", 2),
        (f"<r><ExportInfo><By>a</By></ExportInfo><Orders>{ORDER}</Orders><Totals><Price>1</Price></Totals></r>", 1),
        (f"<r><Header><To a='1' b='2'/><To a='3' b='4'/></Header>{ORDER * 2}<next href='/2'/></r>", 2),
        (f"<r><Company><Name>a</Name><City>b</City></Company>{ORDER * 2}</r>", 2),
        (f"<r><Company><Phone a='1'>1</Phone><Phone a='2'>2</Phone></Company>{ORDER * 20}<Shop a='1' b='2'/></r>", 20),
        (f"<Orders>{ORDER * 2}<Shop><City>b</City></Shop></Orders>", 2),
        (f"<r><Account><Iban>a</Iban><Currency>EUR</Currency></Account>{BALANCE * 2}</r>", 2),
        (f"<r>{HEADER}</r>", 0),
        (f"<r>{HEADER}<Orders/></r>", 0),
        ("<feed><product><i a='1'/><i a='2'/></product><product/><product><n>1</n></product></feed>", 3),
        ("<rss><channel><item><a>1</a></item><i><a>1</a></i><l a='1' b='2'/><l a='1' b='2'/></channel></rss>", 1),
        ("<rss><channel><title>t</title><skipHours><hour>1</hour><hour>2</hour></skipHours></channel></rss>", 0),
        ("<feed xmlns='http://www.w3.org/2005/Atom'><link rel='a' href='b'/><link rel='c' href='d'/></feed>", 0),
        ("<feed><author><name>a</name></author><entry><id>1</id></entry></feed>", 1),
        ("<RDF><channel><title>t</title></channel><item><title>u</title></item></RDF>", 1),
        ("<urlset><url><loc>a</loc><image><loc>b</loc></image><image><loc>c</loc></image></url></urlset>", 1),
        ("<resultset><row><field name='id'>1</field><field name='city'>Oslo</field></row></resultset>", 1),
        ("<form><fields><field name='id'>1</field><field name='city'>Oslo</field></fields></form>", 2),
    ],
    ids=range(18),
)  # fmt: skip
async def test_ordinary_documents_need_no_option(tmp_path: Path, text: str, rows: int) -> None:
    assert len(await read_xml(tmp_path, text)) == rows


@pytest.mark.parametrize(
    ("body", "other"),
    [
        (BALANCE * 20 + BOOKING, "/r/Booking"),
        (f"<Booking><Payee>Baker</Payee>{BALANCE * 2}</Booking>", "/r/Booking"),
        (HEADER + BOOKING, "/r/Booking"),
        (HEADER + BOOKING * 2, ""),
        (f"<Day>{BOOKING * 2}</Day>", ""),
    ],
    ids=range(5),
)
def test_a_note_names_the_other_elements(body: str, other: str) -> None:
    from lxml import etree

    note = choose_rows(etree.fromstring(f"<r>{body}</r>"), "x.xml").note
    assert note.partition("set the option records, for example to ")[2] == other


@pytest.mark.parametrize(
    ("template", "size", "message"),
    [
        ("<r><a>@</a></r>", 10_000_001, "limit of 10 MB"),
        ("<r><a><![CDATA[@]]></a></r>", 11_000_000, "limit of 10 MB"),
        ("<r><a b='@'/></r>", 11_000_000, "limit of 10 MB"),
        ("<r><@/></r>", 50_001, "limit of 50,000 bytes"),
        ("<a>" * 257 + "</a>" * 257, 0, "limit of 256 levels"),
        ("<r><limit></r>", 0, "not valid XML"),
    ],
    ids=range(6),
)
async def test_a_refusal_names_its_limit(tmp_path: Path, template: str, size: int, message: str) -> None:
    with pytest.raises(Permanent, match=message):
        await read_xml(tmp_path, template.replace("@", "x" * size))
