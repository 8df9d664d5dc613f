"""Zstandard files and tar archives, as the programs tar and zstd write them."""

import gzip
import random
import shutil
import subprocess
import tarfile
import zipfile
from pathlib import Path

import pytest

from collect_node.plugin import Permanent
from collect_node.plugin.testing import FolderRoots, check_source
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.csv_dialect import CsvOptions
from plugins.files.stores import tar
from plugins.files.stores.zstd import open_zstd_writer
from tests.plugins.sample_data import collect_run, make_request

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("zstd"), reason="zstd is not installed")]


def run_shell(folder: Path, command: str) -> bytes:
    return subprocess.run(["/bin/sh", "-c", command], cwd=folder, check=True, capture_output=True).stdout


def write_members(folder: Path) -> list[dict[str, str]]:
    (folder / "in/deep").mkdir(parents=True)
    (folder / "in/README.md").write_text("no data")
    rng, rows = random.Random(1), []
    for name in ("a.csv", f"deep/{'ü' * 80}.csv", "c.csv.gz"):
        own = [{"id": str(rng.getrandbits(60)), "name": name[0]} for _ in range(40)]
        text = "".join(["id,name\n", *(f"{row['id']},{row['name']}\n" for row in own)]).encode()
        (folder / "in" / name).write_bytes(gzip.compress(text) if name.endswith(".gz") else text)
        rows += own
    return rows


@pytest.mark.parametrize("window", [100, 1 << 24])
@pytest.mark.parametrize("name", ["x.tar", "x.tar.gz", "x.tgz", "x.tar.zst", "x.tar.xz"])
async def test_members_are_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, window: int) -> None:
    monkeypatch.setattr(tar, "WINDOW_BYTES", window)
    rows = write_members(tmp_path)
    run_shell(tmp_path, f"tar -caf {name} -C in .")
    await check_source(CsvSource, CsvOptions(path=name), roots=FolderRoots(tmp_path), expected=rows, sizes=(30, 1000))
    _, records, _ = await collect_run(CsvSource, CsvOptions(path=name, member="a.csv", file_field="f"), tmp_path)
    assert records == [row | {"f": f"{name}#a.csv"} for row in rows[:40]]


@pytest.mark.parametrize("name", ["x.tar", "x.tgz", "x.tar.zst", "x.csv.zst"])
async def test_a_truncated_file_is_an_error(tmp_path: Path, name: str) -> None:
    write_members(tmp_path)
    run_shell(tmp_path, f"zstd in/a.csv -o {name}" if "csv" in name else f"tar -b1 -caf {name} -C in .")
    data = (tmp_path / name).read_bytes()
    for size in range(0, len(data) - 512, 256) if name == "x.tar" else (0, 3, len(data) // 2, len(data) - 1):
        (tmp_path / name).write_bytes(data[:size])
        with pytest.raises(Permanent, match="damaged"):
            await collect_run(CsvSource, CsvOptions(path=name), tmp_path)


async def test_a_link_is_not_followed(tmp_path: Path) -> None:
    run_shell(tmp_path, "ln -s /etc/passwd a.csv && tar -cf x.tar a.csv")
    with pytest.raises(Permanent, match=r"a\.csv is a link"):
        await collect_run(CsvSource, CsvOptions(path="x.tar"), tmp_path)


async def test_all_frames_are_read_in_shards(tmp_path: Path) -> None:
    run_shell(tmp_path, "(echo id; seq 50000) | zstd > x; seq 50001 60000 | zstd >> x")
    _, records, _ = await collect_run(CsvSource, CsvOptions(path="x"), tmp_path, make_request(hints={"shards": 3}))
    assert [int(record["id"]) for record in records] == list(range(1, 60001))


@pytest.mark.parametrize("damage", ["printf X | dd of=x.csv.zst bs=1 seek=5000 conv=notrunc", "echo more >> x.csv.zst"])
async def test_a_damaged_zstd_file_is_an_error(tmp_path: Path, damage: str) -> None:
    run_shell(tmp_path, f"(echo id; seq 50000) | zstd > x.csv.zst; {damage}")
    with pytest.raises(Permanent, match="damaged"):
        await collect_run(CsvSource, CsvOptions(path="x.csv.zst"), tmp_path)


@pytest.mark.parametrize("blocks", [0, 9])
def test_zstd_reads_what_is_written(tmp_path: Path, blocks: int) -> None:
    block = random.Random(1).randbytes(100_000)
    with (tmp_path / "x.zst").open("wb") as file:
        with open_zstd_writer(file) as packed:
            packed.writelines([block] * blocks)
        assert not file.closed
    assert run_shell(tmp_path, "zstd -dc x.zst") == block * blocks


@pytest.mark.parametrize(("size", "count"), [(1 << 32, 1), (0, 2000)])
async def test_a_hostile_header_is_an_error(tmp_path: Path, size: int, count: int) -> None:
    header = tarfile.TarInfo("x")
    header.type, header.size = tarfile.XHDTYPE, size
    (tmp_path / "x.tgz").write_bytes(gzip.compress(header.tobuf(tarfile.GNU_FORMAT) * count + bytes(1024)))
    with pytest.raises(Permanent, match=r"header (declares|is invalid)"):
        await collect_run(CsvSource, CsvOptions(path="x.tgz"), tmp_path)


async def test_two_members_of_one_name_in_a_zip_archive_are_an_error(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "x.zip", "w") as archive:
        archive.writestr("a.csv", "n\n1\n")
        with pytest.warns(UserWarning, match="Duplicate"):
            archive.writestr("a.csv", "n\n2\n")
    with pytest.raises(Permanent, match=r"2 members are named a\.csv"):
        await collect_run(CsvSource, CsvOptions(path="x.zip"), tmp_path)
