"""APIs, pages, feeds and XML files in many encodings. Python's encoders write what the sources must read back."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web

from collect_node.plugin import CollectContext, CollectError, CollectRequest, Record
from collect_node.plugin.testing import FolderRoots, MemoryCache, make_context
from plugins.files.formats.xml import XmlSource
from plugins.http.source import HttpSource
from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.shared.text.decoding import decode_text
from plugins.web.crawl import CrawlSource
from plugins.web.feed import FeedSource
from tests.plugins.http_server import FakeApi, serve_api

RUSSIAN = "Производство в первом квартале выросло"
JAPANESE = "今年の第一四半期の工業生産は増えました"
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
    ("iso-8859-1", "cp1252", "Größe für 5 €"),
    ("iso-8859-1", "cp1252", "Voyage à Paris"),
]
DOCUMENTS = {
    "json": (HttpSource, "application/json", '[{{"title": "{}"}}]'),
    "jsonl": (HttpSource, "application/x-ndjson", '{{"title": "{}"}}\n'),
    "csv": (HttpSource, "text/csv", "id,title\n1,{}\n"),
    "xml": (HttpSource, "text/xml", "<rows><row><title>{0}</title></row><row><title>{0}</title></row></rows>"),
    "page": (CrawlSource, "text/html", "<html><title>{}</title></html>"),
    "feed": (FeedSource, "text/xml", '<rss version="2.0"><channel><item><title>{}</title></item></channel></rss>'),
}


class Reader:
    """Runs sources as one task. `messages`: the warnings and changed values of the last run."""

    def __init__(self, api: FakeApi, folder: Path) -> None:
        self._roots = FolderRoots(folder)
        self.api = api
        self.cache = MemoryCache()
        self.messages: list[str] = []

    async def read_records(self, source_class: Any, **options: Any) -> list[Record]:
        self.messages = []
        context = make_context(decode_options(source_class.Options, options), http=self.api.pool.get_session)
        context = msgspec.structs.replace(
            context,
            roots=self._roots,
            cache=self.cache,
            warn=self.messages.append,
            count_changed_values=lambda _field, reason, _count: self.messages.append(reason),
        )
        source = source_class()
        await source.initialize(context)

        request = CollectRequest(task="t", run=f"r{len(self.api.requests)}")
        records: list[Record] = []
        for plan in await source.plan(request):
            async for batch in source.collect(CollectContext(request=request, shard=plan)):
                records += batch.records
        return records

    async def read_title(self, kind: str, body: bytes, label: str = "", *, status: int = 200, **options: Any) -> Any:
        source_class, content_type, _ = DOCUMENTS[kind]
        headers = {"Content-Type": f"{content_type}; charset={label}" if label else content_type}

        async def serve(request: web.Request) -> web.Response:
            if request.path == "/robots.txt":
                return web.Response(status=404)
            return web.Response(body=body, headers=headers, status=status)

        self.api.handler = serve
        url = self.api.build_url("/a")
        address: dict[str, Any] = {"urls": [url]} if kind == "page" else {"url": url}
        if kind == "xml":
            address["records"] = "rows.row"
        return (await self.read_records(source_class, **address, **options))[0]["title"]


@pytest.fixture
async def reader(tmp_path: Path) -> AsyncIterator[Reader]:
    async with serve_api() as api:
        yield Reader(api, tmp_path)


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
