"""Windows' own Python installs the wheel under Wine, and runs the checks of `tests.platforms.commands`.

Wine shows whether imports, paths, sockets, locks and open files work. It says nothing about durability, access lists,
virus scanners or the console.
"""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.interop import oracle
from tests.interop.databases import Workshop
from tests.interop.downloads import CACHE, run_program
from tests.platforms import commands
from tests.support.servers import ROOT, find_program
from tests.tools.wheel import clean_environment, wait_for_address

pytestmark = pytest.mark.slow
FOLDER = CACHE / "windows"
PYTHON = FOLDER / "installed" / "Scripts" / "python.exe"
MARKERS = {"sys_platform": "win32", "platform_system": "Windows", "platform_machine": "AMD64", "os_name": "nt"}
RANDOM_LIBRARY = "LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n"
"""Extensions in Rust need this function, which Wine 8 lacks."""


def run_in_wine(*command: str | Path, **variables: str) -> str:
    """Return the output. Python under Wine takes only pipes as its standard streams."""
    variables |= {
        "WINEPREFIX": str(FOLDER / "wine"),
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": "mscoree,mshtml=",
        "WINEPATH": f"Z:{FOLDER}/python/Library/bin",
    }
    environment = {name: value for name, value in clean_environment().items() if not name.startswith("PIP_")}
    words = [find_program("wine"), *command]
    done = subprocess.run(words, cwd=FOLDER, env=environment | variables, input=b"", capture_output=True, check=False)
    output = (done.stdout + done.stderr).decode(errors="replace")
    assert done.returncode == 0, output[-5000:]
    return output


def download_wheels() -> None:
    lines = [line.rstrip("\\ ") for line in (ROOT / "requirements.lock").read_text().splitlines() if line[:1].isalpha()]
    pins = [each for each in map(Requirement, lines) if not each.marker or each.marker.evaluate(MARKERS)]
    options = ("--quiet", "--no-deps", "--platform=win_amd64", "--python-version=3.11", "--only-binary=:all:")
    names = (f"{pin.name}{pin.specifier}" for pin in pins)
    run_program(sys.executable, "-m", "pip", "download", *options, "--dest", FOLDER / "wheels", *names)


@pytest.fixture(scope="module")
def _installation() -> None:
    find_program("wine")
    if not (FOLDER / "python" / "bcryptprimitives.dll").exists():
        options = ("--yes", "--quiet", "--platform=win-64", "--channel=conda-forge")
        run_program(find_program("micromamba"), "create", *options, "--prefix", FOLDER / "python", "python=3.11")
        (FOLDER / "random.def").write_text(RANDOM_LIBRARY)
        options = ("-mi386pep", "--shared", "-e0", "-opython/bcryptprimitives.dll")
        run_program(find_program("ld"), *options, "random.def", folder=FOLDER)
    if not PYTHON.exists():
        run_in_wine("winecfg", "-v", "win10")
        run_in_wine(FOLDER / "python" / "python.exe", "-m", "venv", "installed")
    download_wheels()
    with tempfile.TemporaryDirectory() as folder:
        run_program(sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", folder, ROOT)
        [wheel] = Path(folder).glob("*.whl")
        pip = (PYTHON, "-m", "pip", "--quiet", "--disable-pip-version-check")
        run_in_wine(*pip, "uninstall", "--yes", "collect-node")
        run_in_wine(*pip, "install", "--no-compile", "--no-index", "--find-links=wheels", f"Z:{wheel}")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[str]:
    """The URL of a node on Linux."""
    log = tmp_path / "node.log"
    flags = ("--data-dir=data", "--profile=local", "--no-mdns", "--mesh=127.0.0.1:0", "--http=127.0.0.1:0")
    command = [*commands.LAUNCHER, "node.__main__", *flags]
    with log.open("wb") as output, subprocess.Popen(command, cwd=tmp_path, stdout=output, stderr=output) as process:
        try:
            yield wait_for_address(process, log)
        finally:
            process.terminate()


def run_check(name: str, **variables: str) -> None:
    assert f"{name}: passed" in run_in_wine(PYTHON, "-P", f"Z:{commands.__file__}", name, **variables)


@pytest.mark.usefixtures("_installation")
class TestWindows:
    def test_the_program_is_installed(self) -> None:
        assert "copy" in run_in_wine(PYTHON.with_name("collect.exe"), "--help")

    @pytest.mark.parametrize("name", commands.LOCAL_CHECKS)
    def test_a_local_check(self, name: str) -> None:
        run_check(name)

    @pytest.mark.parametrize("source", ["postgresql", "mysql"])
    def test_a_migration(self, source: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
        """The sink has its table, because there is no pg_dump for Windows here."""
        workshop = Workshop(request, tmp_path)
        sink = workshop.create_database("postgresql")
        oracle.run_statement(sink, "CREATE TABLE orders (id bigint PRIMARY KEY, note text)")
        run_check("server", SOURCE_URL=workshop.create_database(source), SINK_URL=sink)

    def test_the_client(self, node: str, tmp_path: Path) -> None:
        run_check("client", NODE_URL=node, COLLECT_TOKEN=(tmp_path / "data" / "api.token").read_text().strip())
