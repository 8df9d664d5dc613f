"""What a source says about itself before a run."""

from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Permanent, Stream
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.jsonl import JsonlSource


async def make_source(folder: Path, kind: Any, path: str) -> Any:
    source = kind()
    await source.initialize(make_context(kind.Options(path=path), roots=FolderRoots(folder)))
    return source


def list_types(stream: Stream) -> dict[str, str]:
    return {field.name: str(field.type) for field in stream.schema.fields}


async def test_the_fields_and_types_of_csv_files_are_discovered(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("empty\n")
    (tmp_path / "b.csv").write_text(
        "id;zip;price;sold;at;name;void\n1;01067;1.234,5;31.01.2024;2024-01-31T10:00Z;Ulm;\n2;89073;2,5;28.02.2024;;3;\n"
    )
    (stream,) = await (await make_source(tmp_path, CsvSource, "*.csv")).discover()
    texts = dict.fromkeys(["empty", "zip", "name", "void"], "text")
    typed = {"id": "int64", "price": "decimal(18,1)", "sold": "date", "at": "timestamp"}
    assert (stream.name, list_types(stream)) == ("*.csv", typed | texts)


async def test_the_types_of_json_fields_are_discovered(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"a": 1, "b": true, "c": [1]}\n{"a": 1.5, "d": {"e": 1}, "f": "x"}\n')
    (stream,) = await (await make_source(tmp_path, JsonlSource, "a.jsonl")).discover()
    assert list_types(stream) == {"a": "float64", "b": "boolean", "c": "json", "d": "json", "f": "text"}


@pytest.mark.parametrize(
    ("path", "message"), [("b.csv", "no such file; did you mean 'a.csv'"), ("a.csv", "a web page")]
)
async def test_what_is_wrong_shows_before_a_run(tmp_path: Path, path: str, message: str) -> None:
    (tmp_path / "a.csv").write_text("<html><body>Sign in</body></html>")
    with pytest.raises(Permanent, match=message):
        await (await make_source(tmp_path, CsvSource, path)).check_connection()
