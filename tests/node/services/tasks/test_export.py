"""An export is one complete result as a single file, or it fails."""

import gzip
import hashlib
import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from collect_node._plugin.data import ExportPiece
from node.base.problems import Refused
from node.execution.host.roots import FolderRoots
from node.services.tasks.queries.export import Exporter, ReadExportPiece, stream_export
from plugins.catalog.registry import Registry
from plugins.files.formats.csv_sink import CsvSink
from plugins.files.writing.export import PIECE_BYTES
from tests.plugins.files.folder_tasks import Task

REGISTRY = Registry.from_entry_points()


def publish_parts(folder: Path, *runs: str) -> None:
    """Two parts a run, the first of them larger than a piece."""
    parts = []
    for run in runs:
        for number, size in enumerate((PIECE_BYTES + 10, 10)):
            name = f"{run}~{number}.jsonl"
            (folder / name).write_text(run[0] * size)
            parts.append({"file": name})
    (folder / "_manifest.json").write_text(json.dumps({"parts": parts}))


def do_nothing(_pieces: int) -> None: ...


async def export_folder(root: Path, meanwhile: Callable[[int], None] = do_nothing, **options: Any) -> bytes:
    """`meanwhile(n)` is called after the n-th piece. `options`: those of the sink."""
    exporter = Exporter(REGISTRY, FolderRoots({"default": root}))
    task = SimpleNamespace(spec={"sink": [{"plugin": "jsonl", "path": "out"} | options]}, streams=[], changes=None)
    placement: Any = SimpleNamespace(task=task, sink_nodes=[], nodes=[SimpleNamespace(id="a", eligible=True)])

    async def ask(_node: str, call: ReadExportPiece) -> ExportPiece:
        return await exporter.read_piece(call)

    data = b""
    pieces = 0
    async for piece in stream_export(REGISTRY, placement, ask):
        data += piece
        meanwhile(pieces := pieces + 1)
    return data


@pytest.fixture
def out(tmp_path: Path) -> Path:
    folder = tmp_path / "out"
    folder.mkdir()
    publish_parts(folder, "a")
    return folder


@pytest.mark.parametrize("moment", [1, 2])
async def test_an_export_fails_when_another_result_is_published(out: Path, moment: int) -> None:
    with pytest.raises(Refused, match="replaced"):
        await export_folder(out.parent, lambda pieces: publish_parts(out, "b") if pieces == moment else None)


async def test_parts_that_a_later_run_adds_are_exported_too(out: Path) -> None:
    data = await export_folder(out.parent, lambda pieces: publish_parts(out, "a", "b") if pieces == 1 else None)
    assert data == b"a" * (PIECE_BYTES + 20) + b"b" * (PIECE_BYTES + 20)


async def test_a_missing_file_is_refused_before_anything_is_sent(out: Path) -> None:
    (out / "a~1.jsonl").unlink()
    sent: list[int] = []
    with pytest.raises(Refused, match=r"a~1\.jsonl is missing; `collect cluster verify`"):
        await export_folder(out.parent, sent.append)
    assert sent == []


async def test_the_work_grows_linearly_with_the_parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ten times the parts cost at most ten times the bytes of manifests read and names hashed."""
    read: list[int] = []
    hashed: list[int] = []

    def loads(text: bytes) -> Any:
        read.append(len(text))
        return json.loads(text)

    def digest(data: bytes, *, digest_size: int) -> Any:
        hashed.append(len(data))
        return hashlib.blake2b(data, digest_size=digest_size)

    monkeypatch.setattr("plugins.files.writing.manifest.json", SimpleNamespace(loads=loads))
    monkeypatch.setattr("plugins.files.writing.export.hashlib", SimpleNamespace(blake2b=digest))
    costs = []
    for count in (20, 200):
        folder = tmp_path / f"{count}" / "out"
        folder.mkdir(parents=True)
        names = [f"{number:06d}.jsonl" for number in range(count)]
        for name in names:
            (folder / name).write_text("x")
        (folder / "_manifest.json").write_text(json.dumps({"parts": [{"file": name} for name in names]}))
        read.clear()
        hashed.clear()
        assert len(await export_folder(folder.parent)) == count
        costs.append(sum(read) + sum(hashed))
    assert costs[1] <= 11 * costs[0]


async def test_a_manifest_that_was_replaced_is_read_again(out: Path) -> None:
    """The new one has the same length."""
    exporter = Exporter(REGISTRY, FolderRoots({"default": out.parent}))
    question = ReadExportPiece("out", "jsonl")
    assert (await exporter.read_piece(question)).data[:1] == b"a"
    publish_parts(out, "b")
    assert (await exporter.read_piece(question)).data[:1] == b"b"


async def export_csv(base: Path, *parts: str, **options: Any) -> str:
    folder = base / "out"
    folder.mkdir()
    files = [{"file": f"{number}.csv"} for number in range(len(parts))]
    (folder / "_manifest.json").write_text(json.dumps({"parts": files}))
    for number, text in enumerate(parts):
        (folder / f"{number}.csv").write_text(text)
    return (await export_folder(base, plugin="csv", **options)).decode()


async def test_csv_parts_become_one_file_with_one_header(tmp_path: Path) -> None:
    """The names of the columns hold a line end and quotes."""
    header = '"a\nb","q""\n"\n'
    assert await export_csv(tmp_path, header + "1,2\n", header, header + "3,4\n") == header + "1,2\n3,4\n"


@pytest.mark.parametrize(
    ("options", "expected"),
    [({}, "'=a;b\n'=A1;-5\n@ada;'+SUM(1,2)\n"), ({"exact": True}, "=a;b\n=A1;-5\n@ada;+SUM(1,2)\n")],
)
async def test_an_export_escapes_formulas(tmp_path: Path, options: dict[str, Any], expected: str) -> None:
    parts = "=a;b\n=A1;-5\n", "=a;b\n@ada;+SUM(1,2)\n"
    assert await export_csv(tmp_path, *parts, delimiter=";", **options) == expected


async def test_a_formula_is_escaped_across_two_pieces(tmp_path: Path) -> None:
    start = "a\n" + "x" * (PIECE_BYTES - 6) + "\n"
    assert await export_csv(tmp_path, start + "+SUM(A1)") == start + "'+SUM(A1)"


@pytest.mark.parametrize(("path", "apostrophe"), [("out.csv", b"'"), ("out.csv.gz", b""), ("out.gz", b"'")])
async def test_only_compressed_bytes_are_exported_as_they_are(tmp_path: Path, path: str, apostrophe: bytes) -> None:
    """The last path names a folder."""
    task = Task(tmp_path, CsvSink, path=path)
    await task.write_shard(1, "0", [{"note": "=A1"}])
    await task.publish(1)
    data = await export_folder(tmp_path, plugin="csv", path=path)
    assert (data if apostrophe else gzip.decompress(data)) == b"note\n" + apostrophe + b"=A1\n"


async def test_csv_parts_with_different_columns_are_refused(tmp_path: Path) -> None:
    with pytest.raises(Refused, match="different columns") as caught:
        await export_csv(tmp_path, "a,b\n1,2\n", "b,a\n2,1\n")
    assert caught.value.problem.status == 409


@pytest.mark.parametrize("name", ["/etc/hostname", "../../secret", "link"])
async def test_a_manifest_names_no_file_outside_of_the_root(tmp_path: Path, name: str) -> None:
    (tmp_path / "secret").write_text("x")
    folder = tmp_path / "root" / "out"
    folder.mkdir(parents=True)
    (folder / "link").symlink_to("../../secret")
    (folder / "_manifest.json").write_text(json.dumps({"parts": [{"file": name}]}))
    with pytest.raises(Refused) as caught:
        await export_folder(folder.parent)
    assert caught.value.problem.status == 409


@pytest.mark.parametrize("kind", ["file", "link"])
async def test_a_result_that_is_no_folder_is_refused(tmp_path: Path, kind: str) -> None:
    (tmp_path / "root").mkdir()
    out = tmp_path / "root" / "out"
    if kind == "file":
        out.write_text("x")
    else:
        out.symlink_to(tmp_path)
    with pytest.raises(Refused) as caught:
        await export_folder(out.parent)
    assert caught.value.problem.status == 409
