"""APIs, pages, feeds and XML files in many encodings. Python's encoders write what the sources must read back."""

import json
from pathlib import Path

import pytest

from collect_node.plugin import CollectError
from collect_node.plugin.testing import MemoryCache
from plugins.files.formats.xml import XmlSource
from plugins.http.source import HttpSource
from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.shared.text.decoding import decode_text
from tests.plugins.text_reader import DOCUMENTS, Reader, reader

__all__ = ["reader"]


RUSSIAN = "Производство в первом квартале выросло"
JAPANESE = "今年の第一四半期の工業生産は増えました"
THAI = "การผลิตภาคอุตสาหกรรมในไตรมาสแรกเพิ่มขึ้น"
TEXTS = [
    ("gb2312", "gb18030", "王镕说本市今年第一季度工业生产情况平稳"),
    ("big5", "cp950", "本市今年第一季度工業生產情況平穩€"),
    ("shift_jis", "cp932", JAPANESE + "①"),
    ("euc-jp", "euc_jp", JAPANESE),
    ("euc-kr", "cp949", "올해 첫 분기의 공업 생산이 늘었습니다 똠"),
    ("windows-1251", "cp1251", RUSSIAN),
    ("koi8-r", "koi8-r", RUSSIAN),
    ("iso-8859-5", "iso-8859-5", RUSSIAN),
    ("iso-8859-2", "iso-8859-2", "Zażółć gęślą jaźń"),
    ("tis-620", "cp874", THAI),
    ("windows-1257", "cp1257", "Pirmąjį ketvirtį pramonės gamyba išaugo"),
    ("ibm866", "cp866", RUSSIAN),
    ("windows-1256", "cp1256", "ارتفع الإنتاج الصناعي في الربع الأول"),
    ("iso-8859-1", "cp1252", "La città è più grande però non può crescere così"),
    ("iso-8859-1", "cp1252", "Größe für 5 €"),
    ("iso-8859-1", "cp1252", "Voyage à Paris"),
]


def write_document(kind: str, text: str, codec: str) -> bytes:
    return DOCUMENTS[kind][2].format(text).encode(codec)


@pytest.mark.costly
@pytest.mark.parametrize("kind", DOCUMENTS)
async def test_a_declared_or_stated_encoding_is_read_without_a_word(reader: Reader, kind: str) -> None:
    for label, codec, text in [*TEXTS, ("iso-2022-jp", "iso2022_jp", "日本")]:
        body = write_document(kind, text, codec)
        for content, header, stated in [
            (body, label, ""),
            (body, "iso-8859-1", label),
            (write_document(kind, text, "utf-8"), label, ""),
            (write_document(kind, text, "utf-16"), label, ""),
        ]:
            assert await reader.read_title(kind, content, header, encoding=stated) == text
            assert reader.messages == []


@pytest.mark.costly
@pytest.mark.parametrize("kind", DOCUMENTS)
@pytest.mark.parametrize("header", ["", "utf-8"])
async def test_a_guess_is_named_once(reader: Reader, kind: str, header: str) -> None:
    for _, codec, text in TEXTS:
        reader.cache = MemoryCache()
        body = write_document(kind, text, codec)
        assert await reader.read_title(kind, body, header) == text
        assert ["set encoding" in message for message in reader.messages] == [True]

        assert await reader.read_title(kind, body, header) == text
        assert reader.messages == []


async def test_a_western_label_on_chinese_text_is_doubted(reader: Reader) -> None:
    await reader.read_title("json", write_document("json", TEXTS[0][2], "gbk"), "iso-8859-1")
    assert 'encoding = "gb18030"' in reader.messages[0]


async def test_a_western_label_within_a_page_does_not_decide_the_guess(reader: Reader) -> None:
    await reader.read_title("page", b'<meta charset="iso-8859-1">' + write_document("page", THAI, "cp874"))
    assert 'encoding = "cp874"' in reader.messages[0]


async def test_an_unlabelled_thai_page_is_read(reader: Reader) -> None:
    assert await reader.read_title("page", write_document("page", THAI, "cp874")) == THAI
    assert ["cp874 was guessed" in message for message in reader.messages] == [True]


@pytest.mark.parametrize("label", [None, "shift_jis"])
def test_a_cut_character_does_not_change_the_guess(label: str | None) -> None:
    text = decode_text(f'["{JAPANESE}", "'.encode("cp932") + b'\x8d"]', label)
    assert (text.data.decode(), text.replaced) == (f'["{JAPANESE}", "\ufffd"]', 1)


@pytest.mark.parametrize(
    ("text", "codec"),
    [("José", "cp1252"), ("Müller", "cp1252"), ("5 °C", "cp1252"), ("Zmień", "cp1250"), ("Kullanıcı", "cp1254")],  # noqa: RUF001 -- Turkish
)
def test_one_special_character_is_read_in_its_latin_encoding(text, codec):
    decoded = decode_text(text.encode(codec))
    assert decoded.data.decode() == text
    assert decoded.guess


async def test_invalid_bytes_are_counted_in_every_run(reader: Reader) -> None:
    body = write_document("json", RUSSIAN + "#", "utf-8").replace(b"#", b"\xff")
    for _ in range(2):
        assert await reader.read_title("json", body) == RUSSIAN + "\ufffd"
        assert "U+FFFD" in reader.messages[0]


async def test_an_error_quotes_the_response_in_its_encoding(reader: Reader) -> None:
    body = json.dumps({"msg": JAPANESE}, ensure_ascii=False).encode("cp932")
    with pytest.raises(CollectError, match=JAPANESE):
        await reader.read_title("json", body, "shift_jis", status=400)


@pytest.mark.parametrize("label", ["unicode-escape", "utf-7", "hex", "idna", "a\0", "\udcff"])
def test_a_server_cannot_choose_a_codec_that_is_no_character_set(label: str) -> None:
    assert decode_text(b"Gr\xf6\xdfe \\u0041+AGE-", label).data.decode() == "Größe \\u0041+AGE-"


def test_an_unknown_encoding_is_refused() -> None:
    with pytest.raises(OptionErrors, match="encoding"):
        decode_options(HttpSource.Options, {"url": "http://h/", "encoding": "chinese-ish"})


@pytest.mark.costly
async def test_xml_files_are_read_or_refused(reader: Reader, tmp_path: Path) -> None:
    for label, codec, text in TEXTS:
        body = write_document("xml", text, codec)
        expected = [{"title": text}] * 2
        (tmp_path / "a.xml").write_bytes(f'<?xml version="1.0" encoding="{label}"?>'.encode() + body)
        assert await reader.read_records(XmlSource, path="a.xml") == expected

        (tmp_path / "a.xml").write_bytes(body)
        assert await reader.read_records(XmlSource, path="a.xml", encoding=label) == expected
        with pytest.raises(CollectError, match="set the option encoding"):
            await reader.read_records(XmlSource, path="a.xml")
