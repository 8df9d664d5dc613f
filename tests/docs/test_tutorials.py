"""The README, the tutorial and the guides to whole jobs work from top to bottom, and print what they show."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path

import pytest

from tests.docs.blocks import TUTORIALS, read_examples
from tests.support.ports import reserve_ports
from tests.support.servers import find_program, run_postgresql
from tests.tools.reference import ROOT

pytestmark = pytest.mark.core

SKIPPED_PREFIXES = ("python3 -m venv", "pip install", "sudo ")
"""Lines that install something. `make install-test` runs those that install collect-node."""
BLOCK_END_MARKER = "--- end of a block ---"
RECURRING_JOB = re.compile(r"^collect (?:copy|run|submit|task apply) (?:.*\\\n)*.*", re.MULTILINE)
"""The commands that cron would repeat. They may continue on further lines."""
PRELUDE = """trap 'echo "exit code $?"' ERR"""
EPILOGUE = "kill $(jobs -pr) 2> /dev/null; wait"
TIMED_OUT = 124
"""The exit code of `timeout`."""


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("pages", TUTORIALS, ids=lambda pages: pages[-1])
@pytest.mark.campaign(
    "*/remote-sites.md",
    "*/files-to-database.md",
    "*/many-*.md",
    "*/filter-compute-mask.md",
    "*/python-source.md",
    "examples/README.md",
)
@pytest.mark.core("README.md")
def test_the_commands_work(pages: list[str], tmp_path: Path) -> None:
    """In one shell without a terminal, in a folder that has the examples. At the end, each job is run again."""
    find_program("curl")
    ports = {shown: reserve_ports(6) for shown in (8700, 8710, 8720)}  # for each node; the sample API has 8705
    local = {rf"\b{shown + offset}\b": str(port + offset) for shown, port in ports.items() for offset in range(6)}
    local |= {"/tmp/": "", r"0\.0\.0\.0|localhost": "127.0.0.1", '"2000/s"': '"5000/s"'}
    local[r"every \d+[mh]\b"] = "every 365d"  # so that only `collect run` starts runs
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    for file in (tmp_path / "examples").glob("*.toml"):
        file.write_text(_replace_patterns(file.read_text(), local))
    steps = [step for page in pages for step in read_examples(ROOT / page)]
    script = "\n".join([PRELUDE, *(_block_to_script(*step) for step in steps), *_list_jobs(steps), EPILOGUE])
    if "sqlite3 " in script:
        find_program("sqlite3")
    with ExitStack() as stack:
        database = stack.enter_context(_run_database()) if "psql" in script else {}
        done = subprocess.run(
            ["timeout", "1100", "bash", "-c", _replace_patterns(script, database | local)],
            cwd=tmp_path,
            env=_make_environment(tmp_path, ports[8700]),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
    print(done.stdout)
    assert done.returncode != TIMED_OUT, "the commands did not end"
    outputs = iter(done.stdout.split(BLOCK_END_MARKER))
    for (kind, commands), (following, text) in pairwise([*steps, ("", "")]):
        if kind == "sh":
            output, shown = next(outputs), text if following == "text" else ""
            assert _count_lines(shown) <= _count_lines(output), commands + output
            codes = set(re.findall(r"exit code (\d+)", output))
            assert codes == {"3" if "partial" in shown else "0"}, commands + output
    assert "--yes" not in next(outputs), "a job that is run again asks for a confirmation"


def _list_jobs(steps: list[tuple[str, str]]) -> list[str]:
    """The jobs of the pages, each once, without those that keep running in the background. None may have --yes."""
    jobs = [job for kind, text in steps if kind == "sh" for job in RECURRING_JOB.findall(text)]
    jobs = [job.replace("--prune --yes", "--prune") for job in jobs]  # a deletion is confirmed only once
    assert not [job for job in jobs if "--yes" in job]
    return [job for job in dict.fromkeys(jobs) if not job.endswith("&")]


@contextmanager
def _run_database() -> Iterator[dict[str, str]]:
    """Start a PostgreSQL server that checks the password of the guides. Yields what to replace in them."""
    with tempfile.TemporaryDirectory() as folder, run_postgresql(Path(folder), "-c", "wal_level=logical") as url:
        subprocess.run(
            [find_program("psql"), url, "-c", "CREATE ROLE locked LOGIN CREATEDB REPLICATION PASSWORD 'demo'"],
            check=True,
        )
        port = url.rpartition(":")[2]
        yield {"demo@localhost": f"locked@127.0.0.1:{port}", "PGUSER=demo": f"PGUSER=locked PGPORT={port}"}


def _replace_patterns(text: str, replacements: Mapping[str, str]) -> str:
    for pattern, replacement in replacements.items():
        text = re.sub(pattern, replacement, text)
    return text


def _block_to_script(kind: str, text: str) -> str:
    """A block as a part of a shell script. A task or a module goes into the file that its first line names."""
    if kind == "sh":
        lines = [line for line in text.splitlines() if not line.startswith(SKIPPED_PREFIXES)]
        return "\n".join([*lines, 'echo "exit code $?"', f"echo '{BLOCK_END_MARKER}'"])
    if kind in ("toml", "python") and text.startswith("# "):
        return f"cat > {text.split()[1]} <<'END'\n{text}END"
    return ""


def _count_lines(text: str) -> Counter[str]:
    """The lines without the width of their columns, the time of day, and durations."""
    return Counter(" ".join(re.sub(r"\S+\.\d+Z|[\d.]+ s\b", "", line).split()) for line in text.splitlines())


def _make_environment(folder: Path, port: int) -> dict[str, str]:
    """So that `collect-node` without flags starts a node of this test."""
    plain = {name: value for name, value in os.environ.items() if not name.startswith(("COLLECT_", "XDG_", "PG"))}
    return plain | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "HOME": str(folder / "home"),  # tasks may use no files of a home folder
        "COLLECT_URL": f"http://127.0.0.1:{port}",
        "COLLECT_HTTP__BIND": f"127.0.0.1:{port}",
        "COLLECT_MESH__BIND": f"127.0.0.1:{port + 1}",
        "COLLECT_SITES__BIND": f"127.0.0.1:{port + 4}",
        "COLLECT_RESOURCES__WORKERS": "1",
        "COLLECT_MESH__MDNS": "false",
        "COLLECT_GOSSIP__PROFILE": "local",
    }
