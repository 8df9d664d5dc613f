"""`python -P commands.py [CHECK ...]`: use the installed product as a user of this system would.

Without names, it runs the checks that need no server. The others take their URLs from the variables SOURCE_URL,
SINK_URL and NODE_URL. Results are read with `csv`, `sqlite3`, DuckDB and pyarrow.
"""

import contextlib
import csv
import io
import json
import os
import re
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

IS_WINDOWS = os.name == "nt"
LAUNCHER = [sys.executable, "-P", "-m", "collect_node.launcher"]
TEXTS = ["Zoë 東京", "line\nfeed", "carriage\r\nreturn", "end\x1aof file", 'a "b", c', "back\\slash"]
"""Values that a wrong encoding, or a file in text mode, would change."""
ROWS = [(number, f"{TEXTS[number % len(TEXTS)]} {number}") for number in range(3000)]
TIMEOUT = 300


def run_collect(*words: str, stdin: bytes = b"", code: int = 0, module: str = "node.commands.cli") -> str:
    """Return the standard output, or the standard error if the exit code is not 0."""
    done = subprocess.run([*LAUNCHER, module, *words], input=stdin, capture_output=True, timeout=TIMEOUT, check=False)
    errors = done.stderr.decode()
    assert done.returncode == code, f"{words} ended with {done.returncode}:\n{done.stdout.decode()}{errors}"
    assert "Traceback" not in errors, errors
    return errors if code else done.stdout.decode()


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def query_sqlite(path: str, sql: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect(path, timeout=60)) as db, db:
        return db.execute(sql).fetchall()


def create_shop() -> None:
    with contextlib.closing(sqlite3.connect("shop.db")) as db, db:
        db.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY, note TEXT)")
        db.executemany("INSERT INTO orders VALUES (?, ?)", ROWS)


def read_parquet(path: str | Path) -> list[Any]:
    import pyarrow.parquet

    return sorted((row["id"], row["note"]) for row in pyarrow.parquet.read_table(path).to_pylist())


def parse_csv(text: str) -> list[Any]:
    return sorted((int(row["id"]), row["note"]) for row in csv.DictReader(io.StringIO(text, newline="")))


@contextlib.contextmanager
def start_process(module: str, *words: str) -> Iterator["subprocess.Popen[bytes]"]:
    """Its output goes to the file `process.log`."""
    with (
        Path("process.log").open("wb") as log,
        subprocess.Popen([*LAUNCHER, module, *words], stdin=subprocess.DEVNULL, stdout=log, stderr=log) as process,
    ):
        try:
            yield process
        except BaseException:
            print(Path("process.log").read_bytes()[-3000:])
            raise
        finally:
            process.kill()


def wait_for_output(process: "subprocess.Popen[bytes]", pattern: str) -> str:
    def search_log() -> list[str]:
        return re.findall(pattern, Path("process.log").read_text(encoding="utf-8", errors="replace"))

    wait_until(lambda: search_log() or process.poll() is not None)
    return search_log()[0]


def check_copy() -> None:
    """A database becomes a folder, which an incremental copy continues."""
    create_shop()
    lake = Path("daten ü", "lake").absolute()
    for rows in (ROWS, [*ROWS, (5000, "new")]):
        query_sqlite("shop.db", f"INSERT OR IGNORE INTO orders VALUES ({rows[-1][0]}, 'new')")
        run_collect("copy", str(Path("shop.db").absolute()), f"{lake}{os.sep}", "--incremental", "id")
        assert read_parquet(lake / "orders") == rows


def check_files() -> None:
    """Single files, wildcards, pipes and DuckDB."""
    import duckdb

    create_shop()
    target = Path("out", "orders.csv")
    for _ in range(2):
        run_collect("copy", "shop.db", str(target), "--table", "orders")
        assert parse_csv(target.read_bytes().decode()) == ROWS
    assert [path.name for path in target.parent.iterdir()] == [target.name]
    run_collect("copy", str(Path("out", "*.csv").absolute()), "copy.duckdb", "--sink-table", "orders")
    with duckdb.connect("copy.duckdb") as db:
        assert db.execute("SELECT id, note FROM orders ORDER BY id").fetchall() == ROWS
    printed = run_collect("copy", "-", "-", "--where", "id < 100", stdin=target.read_bytes())
    assert sorted((int(row["id"]), row["note"]) for row in map(json.loads, printed.splitlines())) == ROWS[:100]
    assert "the source reads this file" in run_collect("copy", str(target), str(target), code=2)
    assert "東京.csv" in run_collect("copy", "東京.csv", "other.db", code=2)


def check_diff() -> None:
    create_shop()
    run_collect("copy", "shop.db", "copy.db")
    run_collect("diff", "shop.db", "copy.db")
    query_sqlite("copy.db", "UPDATE orders SET note = 'changed' WHERE id = 7")
    run_collect("diff", "shop.db", "copy.db", code=1)
    run_collect("diff", "shop.db", "copy.db", "--repair", "--yes")
    assert query_sqlite("copy.db", "SELECT * FROM orders ORDER BY id") == ROWS


def check_python() -> None:
    """Rows and a function of the caller pass through sockets."""
    import collect_node

    rows = ({"id": number, "note": note} for number, note in ROWS)
    collect_node.copy(rows, Path("rows.parquet"), transform=lambda row: row | {"note": row["note"].upper()})
    assert read_parquet("rows.parquet") == [(number, note.upper()) for number, note in ROWS]


def check_read() -> None:
    import pyarrow as pa

    import collect_node

    create_shop()
    table = pa.table(collect_node.read("shop.db", table="orders"))
    assert sorted((row["id"], row["note"]) for row in table.to_pylist()) == ROWS


def check_kill() -> None:
    """A second copy is refused while the first runs. The workers of a killed copy end, and the next one completes."""
    import psutil

    create_shop()
    Path("hold.py").write_text(
        "import os, pathlib, time\n"
        "def hold(row):\n"
        "    while not os.path.exists('go'):\n"
        "        pathlib.Path(f'{os.getpid()}.pid').touch()\n"
        "        time.sleep(0.1)\n"
        "    return row\n"
    )
    words = ("copy", "shop.db", "copy.db", "--transform", "hold.py:hold")
    with start_process("node.commands.cli", *words) as process:
        wait_until(lambda: any(Path().glob("*.pid")) or process.poll() is not None)
        assert "already running" in run_collect(*words, code=1)
        workers = [psutil.Process(int(path.stem)) for path in Path().glob("*.pid")]

    def has_ended(worker: psutil.Process) -> bool:
        with contextlib.suppress(psutil.NoSuchProcess):
            return not worker.is_running() or worker.status() == psutil.STATUS_ZOMBIE
        return True

    wait_until(lambda: all(map(has_ended, workers)))
    Path("go").touch()
    run_collect(*words)
    assert query_sqlite("copy.db", "SELECT * FROM orders ORDER BY id") == ROWS


def check_node() -> None:
    """A node runs a task and refuses a tenant. On Windows it does not start."""
    flags = ("--data-dir", "data", "--profile", "local", "--no-mdns", "--mesh", "127.0.0.1:0", "--http", "127.0.0.1:0")
    if IS_WINDOWS:
        assert re.fullmatch(r".*cannot run a node on Windows.*\s*", run_collect(*flags, module="node.__main__", code=2))
        return
    create_shop()
    task = {
        "name": "orders",
        "source": {"plugin": "sql", "path": "shop.db", "table": "orders"},
        "sink": {"plugin": "parquet", "path": "lake"},
    }
    Path("task.json").write_text(json.dumps(task))
    with start_process("node.__main__", *flags) as node:
        url = wait_for_output(node, r"http +(\S+)\n")
        run_collect("submit", "task.json", "--wait", "--url", url)
        assert read_parquet("lake") == ROWS
        assert "only Linux can isolate" in run_collect("tenant", "create", "acme", "--url", url, code=1)
        node.terminate()
        assert node.wait(TIMEOUT) == 0


def check_names() -> None:
    """Windows would write a name with a colon into a hidden stream of another file."""
    if IS_WINDOWS:
        create_shop()
        for sink in ("out/a:b.csv", "out/nul/", "out/a:b.db"):
            errors = run_collect("copy", "shop.db", sink, "--table", "orders", code=2)
            assert "Windows does not allow the name" in errors, errors


def check_case() -> None:
    """Two values that differ only in case get two folders, or the copy fails."""
    Path("probe").touch()
    Path("in.csv").write_bytes(b"id,kind\n1,a\n2,A\n")
    words = ("copy", "in.csv", "lake/", "--set", 'sink.partition=["kind"]')
    if Path("PROBE").exists():
        assert "for the existing folder" in run_collect(*words, code=1)
    else:
        run_collect(*words)
        assert sorted(path.parent.name for path in Path("lake").rglob("*.parquet")) == ["kind=A", "kind=a"]


def check_server() -> None:
    """A table goes to the empty database at SOURCE_URL, is migrated into that of SINK_URL, and comes back."""
    create_shop()
    source = os.environ["SOURCE_URL"]
    sink = os.environ["SINK_URL"]
    run_collect("copy", "shop.db", source)
    run_collect("diff", "shop.db", source)
    run_collect("migrate", source, sink, "--yes")
    run_collect("copy", sink, "back.parquet", "--table", "orders")
    assert read_parquet("back.parquet") == ROWS


def check_client() -> None:
    """The commands and the Python client control the node at NODE_URL, with COLLECT_TOKEN."""
    import collect_node

    url = os.environ["NODE_URL"]
    task = {"name": "remote", "source": {"plugin": "bench", "records": 10}, "sink": {"plugin": "discard"}}
    Path("task.json").write_text(json.dumps(task))
    run_collect("submit", "task.json", "--wait", "--url", url)
    assert "succeeded" in run_collect("show", "remote", "--url", url)
    assert "1 of 1 node up" in run_collect("top", "--once", "--url", url)
    with collect_node.Client(url) as client:
        assert [each.state for each in client.iter_tasks()] == ["succeeded"]


LOCAL_CHECKS = ("copy", "files", "diff", "python", "read", "kill", "node", "names", "case")


def main() -> None:
    for name in sys.argv[1:] or LOCAL_CHECKS:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, contextlib.chdir(folder):
            os.environ["XDG_STATE_HOME"] = str(Path(folder, "state"))
            globals()[f"check_{name}"]()
        print(f"{name}: passed", flush=True)


if __name__ == "__main__":
    main()
