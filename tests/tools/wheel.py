"""`make check`, last part: both wheels in empty environments, at work from a folder that is not the source's."""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
import zipfile
from pathlib import Path
from urllib.request import urlopen

from collect_node.platform.installation import INTERNAL_PACKAGES

SOURCE = Path(__file__).resolve().parents[2]
INTERNAL_FOLDER = "collect_node/_internal/"
ROWS = 500
START_SECONDS = 180
"""The first start compiles every module, and CI runs the quick tests beside it."""
OWN_PLUGIN = """
from plugins.transforms.fields import FieldsTransform

class Own(FieldsTransform):
    pass
"""
USE_CLIENT = """
import asyncio, importlib, importlib.util, pkgutil, sys
import collect_node, collect_node.plugin.testing

async def main():
    async with collect_node.Client(sys.argv[1]) as client:
        print(*[task.state async for task in client.iter_tasks()])

assert importlib.util.find_spec("node") is None
for module in pkgutil.walk_packages(collect_node.__path__, "collect_node."):
    needs_arrow = module.name.endswith((".arrow", ".arrow_values", ".frames"))
    if not needs_arrow and module.name != "collect_node.client.testing":  # that is a plugin of pytest
        importlib.import_module(module.name)
asyncio.run(main())
print(collect_node.Client(sys.argv[1]).wait(next(collect_node.Client(sys.argv[1]).iter_tasks())).records)
"""
USE_INTERNAL_PACKAGES = """
import importlib.util
import collect_node.plugin.table_suite, collect_node.plugin.testing
from collect_node import launcher

assert not any(map(importlib.util.find_spec, launcher.INTERNAL_PACKAGES))
launcher.expose_internal_packages()
import plugins.sql.database
"""
USE_COPY = """
import collect_node
try:
    print(collect_node.copy("in.csv", "copy.parquet", full_refresh=True).rows)
except collect_node.NotInstalled as error:
    print(error)
"""


def print_status(text: str) -> None:
    print(f"wheel: {text}", flush=True)


def clean_environment() -> dict[str, str]:
    """Return the environment without the variables that redirect Python or the commands."""
    return {k: v for k, v in os.environ.items() if not k.startswith(("PYTHON", "VIRTUAL_ENV", "COLLECT_"))}


def run_command(*command: str | Path, cwd: Path, **variables: str) -> str:
    """Standard output of a command that has to succeed within five minutes."""
    done = subprocess.run(
        [str(part) for part in command],
        cwd=cwd,
        env=clean_environment() | variables,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, f"{command} failed with {done.returncode}:\n{done.stdout}\n{done.stderr}"
    return done.stdout


def build_and_check_wheel(folder: Path) -> Path:
    run_command(
        sys.executable,
        "-m",
        "build",
        "--wheel",
        "--no-isolation",
        "--outdir",
        folder / "dist",
        SOURCE,
        cwd=folder,
    )
    (wheel,) = (folder / "dist").glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    tops = {name.split("/")[0] for name in names if ".dist-info" not in name}
    assert tops == {"collect_node"}, f"the wheel has the top-level names {sorted(tops)}"
    packages = ["collect_node", *(INTERNAL_FOLDER + package for package in INTERNAL_PACKAGES)]
    assert all(f"{package}/py.typed" in names for package in packages), "a py.typed is not in the wheel"
    run_command(sys.executable, "-m", "build", "--no-isolation", "--outdir", folder / "again", SOURCE, cwd=folder)
    again = folder / "again" / wheel.name  # from the packed sources: another folder, other times of the files
    assert again.read_bytes() == wheel.read_bytes(), "a second build gives other bytes"
    print_status(f"{wheel.name}: {len(names)} files, {wheel.stat().st_size:,} bytes")
    return wheel


def build_small(folder: Path, full: Path) -> Path:
    """Build `collect-node-client`. It must have exactly the public files of the full wheel."""
    build = ("-m", "build", "--wheel", "--no-isolation", "--outdir", folder)
    run_command(sys.executable, *build, SOURCE / "collect_node", cwd=folder)
    (wheel,) = folder.glob("*.whl")
    with zipfile.ZipFile(wheel) as small_archive, zipfile.ZipFile(full) as full_archive:
        names = {name for name in small_archive.namelist() if ".dist-info" not in name}
        expected = {name for name in full_archive.namelist() if name.startswith("collect_node/")}
    expected = {name for name in expected if not name.startswith(INTERNAL_FOLDER)}
    assert names == expected, f"the wheels differ in {sorted(names ^ expected)}"
    assert wheel.name.split("-")[1] == full.name.split("-")[1], "the wheels have different versions"
    print_status(f"{wheel.name}: {len(names)} files, {wheel.stat().st_size:,} bytes")
    return wheel


def install_in_venv(wheel: Path, folder: Path) -> Path:
    """Install the wheel in a new virtual environment, and return its `bin` folder."""
    run_command(sys.executable, "-m", "venv", folder / "venv", cwd=folder)
    commands = folder / "venv" / "bin"
    run_command(commands / "python", "-m", "pip", "install", "-q", "--no-compile", wheel, cwd=folder)
    return commands


def check_commands(commands: Path, work: Path) -> None:
    text = run_command(commands / "collect", "--help", cwd=work)
    assert "submit" in text, text
    assert "copy" in text, text
    version = run_command(commands / "collect-node", "--version", cwd=work).strip()
    assert re.search(r"\d+\.\d+\.\d+(\.dev\d+)?$", version), f"--version said {version!r}"
    print_status(f"collect --help; collect-node --version: {version}")


def check_imports(commands: Path, work: Path) -> None:
    run_command(commands / "python", "-I", "-c", USE_INTERNAL_PACKAGES, cwd=work)
    print_status("other programs see the internal packages only on request")


def write_user_code(folder: Path) -> None:
    """Write modules with the names of the internal packages, and a transform `own` that must still be found."""
    for name in ("plugins/__init__.py", "gossip/__init__.py", "node.py", "sharding.py", "state.py", "tui.py"):
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(f"raise SystemExit('the foreign {name} was imported')")
    (folder / "own.py").write_text(OWN_PLUGIN)
    (metadata := folder / "own-1.dist-info").mkdir()
    (metadata / "METADATA").write_text("Name: own\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text("[collect_node.transforms]\nown = own:Own\n")


def check_collection(commands: Path, work: Path, client_python: Path | None = None) -> None:
    """Run a task on a node, with a user's code in the current folder and on PYTHONPATH."""
    write_user_code(work)
    user = {"PYTHONPATH": str(work)}
    (work / "in.csv").write_text("id,word\n" + "".join(f"{i},w{i}\n" for i in range(ROWS)), encoding="utf-8")
    task = {"source": {"plugin": "csv", "path": "in.csv"}, "sink": {"plugin": "jsonl", "path": "rows"}}
    transform = [{"plugin": "own", "drop": ["word"]}]
    (work / "task.json").write_text(json.dumps({**task, "transform": transform}), encoding="utf-8")
    log = work / "node.log"
    flags = ["--name", "wheel", "--data-dir", "data", "--http", "127.0.0.1:0", "--mesh", "127.0.0.1:0"]
    with log.open("wb") as out:
        node = subprocess.Popen(
            [str(commands / "collect-node"), *flags, "--profile", "local", "--no-mdns"],
            cwd=work, env=clean_environment() | user, stdout=out, stderr=out,
        )  # fmt: skip
    try:
        url = wait_for_address(node, log)
        run_command(commands / "collect", "submit", "--wait", "--url", url, "task.json", cwd=work, **user)
        assert "1 of 1 node up" in run_command(commands / "collect", "top", "--once", "--url", url, cwd=work, **user)
        if client_python:
            assert run_command(client_python, "-I", "-c", USE_CLIENT, url, cwd=work) == f"succeeded\n{ROWS}\n"
        for path, part in (("/", "/page/app.js"), ("/page/app.js", "import")):
            with urlopen(url + path) as page:
                assert part in page.read().decode(), f"{path} of the web page is not as in the source"
        node.terminate()
        assert node.wait(20) == 0, f"the node ended with {node.returncode}:\n{log.read_text()}"
    finally:
        if node.poll() is None:
            node.kill()
            node.wait()
    lines = [line for part in sorted((work / "rows").glob("*.jsonl")) for line in part.read_text().splitlines()]
    got = sorted(int(json.loads(line)["id"]) for line in lines)
    assert got == list(range(ROWS)), f"{len(got)} rows published, {ROWS} are in the source"
    assert "word" not in lines[0], "the user's transform did not run"
    print_status(f"{ROWS} rows collected by the installed node, which then stopped in order")


def check_copy(commands: Path, work: Path, client_python: Path) -> None:
    """`copy` needs the full wheel, either in its own environment or on PATH."""

    def run_copy(python: Path, path: Path) -> str:
        return run_command(python, "-I", "-c", USE_COPY, cwd=work, PATH=str(path), XDG_STATE_HOME=str(work / "state"))

    assert run_copy(commands / "python", work) == f"{ROWS}\n"
    assert run_copy(client_python, commands) == f"{ROWS}\n"
    assert "pip install ." in run_copy(client_python, work)
    print_status("copy() works with the full wheel, and the small one says what to install")


def wait_for_address(node: "subprocess.Popen[bytes]", log: Path) -> str:
    end = time.monotonic() + START_SECONDS
    while time.monotonic() < end and node.poll() is None:
        if match := re.search(r"^http +(\S+)$", log.read_text(errors="replace"), re.MULTILINE):
            return match[1]
        time.sleep(0.05)
    raise AssertionError(f"the node did not start:\n{log.read_text(errors='replace')}")


def main() -> int:
    with tempfile.TemporaryDirectory(prefix="collect-wheel-") as name:
        folder = Path(name)
        work = folder / "elsewhere"
        work.mkdir()
        try:
            full = build_and_check_wheel(folder)
            commands = install_in_venv(full, folder)
            (small := folder / "small").mkdir()
            client_python = install_in_venv(build_small(small, full), small) / "python"
            check_commands(commands, work)
            check_imports(commands, work)
            check_collection(commands, work, client_python)
            check_copy(commands, work, client_python)
        except AssertionError as error:
            print_status(f"FAILED: {error}")
            return 1
    print_status("good")
    return 0


if __name__ == "__main__":
    sys.exit(main())
