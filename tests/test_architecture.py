"""The import rules of the design and the manners of the tree, read from the source."""

import ast
import functools
import graphlib
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import get_type_hints

import pytest

from collect_node.plugin import Sink, Source, Transform

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("collect_node", "gossip", "node", "plugins", "sharding", "state", "tui")
EXAMPLE = ROOT / "examples" / "plugin"
IMPURE = {
    "aiohttp", "asyncio", "concurrent", "ctypes", "fcntl", "glob", "io", "logging", "multiprocessing", "os", "pathlib",
    "psutil", "queue", "secrets", "select", "selectors", "shutil", "signal", "socket", "ssl", "structlog", "subprocess",
    "sys", "tempfile", "threading", "time", "urllib", "uuid", "uvloop", "zmq",
}  # fmt: skip
"""What reaches for the clock, the disk, the network, other threads or chance."""

ROOMS = (
    "collect_node", "gossip", "sharding", "state", "plugins",
    "node.clock", "node.address", "node.error_summary", "node.problems", "node.calls", "node.files", "node.tuning",
    "node.spec", "node.config", "node.security", "node.transport", "node.membership", "node.core",
    "node.backup", "node.execution", "node.runtime", "node.api", "node.service", "node.services",
    "tui", "node.check", "node.cli", "node.app", "node.__main__",
)  # fmt: skip
"""A room may import what stands before it, never what stands after it."""

LAYERS = {
    "collect_node": ("collect_node", "aiohttp", "msgspec", "yarl", "typing_extensions"),  # the last for mypy only
    "gossip": ("gossip", "msgspec"),
    "sharding": ("sharding", "gossip", "msgspec", "xxhash"),
    "state": ("state", "sharding", "gossip", "cryptography", "pycrdt", "pyroaring", "msgspec", "xxhash"),
    "plugins": (
        "collect_node",
        "plugins", "msgspec", "aiohttp", "aiormq", "asyncmy", "asyncpg", "bson", "jmespath", "obstore", "pamqp",
        "pyarrow", "pymongo", "redis", "yarl", "feedparser", "multidict", "protego", "selectolax", "webencodings",
    ),
    "tui": ("tui", "collect_node", "rich", "msgspec"),
    "node": (
        "collect_node", "jwt", "obstore", "pyrage",
        "node", "gossip", "sharding", "state", "plugins", "tui", "aiohttp", "cronsim", "cyclopts", "dns", "msgspec",
        "prometheus_client", "psutil", "pyroaring", "rich", "structlog", "uvloop", "yaml", "yarl", "zeroconf", "zmq",
        "cryptography", "redis",
        "aiormq", "pamqp", "pymongo",
    ),
}  # fmt: skip
"""What a package may import besides the standard library. A name stands for all that is below it."""

STDLIB = sys.stdlib_module_names
NAMELESS = {"utils", "util", "helpers", "helper", "manager", "managers", "common", "misc"}


def sources(folder: Path) -> list[Path]:
    return sorted(folder.rglob("*.py"))


@functools.cache
def imports(path: Path) -> list[tuple[str, str]]:
    """(module, name) of every import, wherever it stands; name is empty for `import module`."""
    return list(_imports(path))


def _imports(path: Path) -> Iterator[tuple[str, str]]:
    for found in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(found, ast.Import):
            yield from ((alias.name, "") for alias in found.names)
        elif isinstance(found, ast.ImportFrom):
            assert found.level == 0, f"{path}: line {found.lineno}: a relative import"
            yield from ((found.module or "", alias.name) for alias in found.names)


def pure() -> list[Path]:
    folders = (ROOT / "gossip", ROOT / "sharding", ROOT / "state", ROOT / "node" / "core")
    return [path for folder in folders for path in sources(folder) if "storage" not in path.parts]


def dependencies() -> dict[str, set[str]]:
    """Module -> the modules of this project that it imports."""
    modules = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
        for package in PACKAGES
        for path in sources(ROOT / package)
    }
    found: dict[str, set[str]] = {}
    for module, path in modules.items():
        wanted = {f"{m}.{name}" if f"{m}.{name}" in modules else m for m, name in imports(path)}
        found[module] = (wanted & modules.keys()) - {module}
    return found


def room(module: str) -> str:
    return max((name for name in ROOMS if below(module, (name,))), key=len)


def folder(module: str) -> str:
    """Loose files of `node` are rooms of their own."""
    is_loose = module.count(".") == 1 and module.startswith("node.")
    return module if is_loose or (ROOT / module.replace(".", "/")).is_dir() else module.rpartition(".")[0]


def below(module: str, allowed: tuple[str, ...]) -> bool:
    return any(module == name or module.startswith(f"{name}.") for name in allowed)


def label(path: Path) -> str:
    return str(path.relative_to(ROOT))


@pytest.mark.parametrize("path", pure(), ids=label)
def test_a_core_is_pure(path: Path) -> None:
    """No clock, disk, network, thread or chance of its own; `random.Random` is a type of what is handed in."""
    reached = {module for module, _ in imports(path) if module.split(".")[0] in IMPURE}
    reached |= {module for module, _ in imports(path) if below(module, ("node.clock", "node.files", "state.storage"))}
    assert not reached, f"imports {sorted(reached)}"
    tree = ast.parse(path.read_text(encoding="utf-8"))
    used = {name.attr for name in ast.walk(tree) if isinstance(name, ast.Attribute)
            and isinstance(name.value, ast.Name) and name.value.id == "random"}  # fmt: skip
    used |= {name for module, name in imports(path) if module == "random" and name}
    assert used <= {"Random"}, f"uses the chance of the process: random.{sorted(used)}"
    made = [call.lineno for call in ast.walk(tree) if isinstance(call, ast.Call)
            and ast.unparse(call.func) in {"random.Random", "Random"} and not call.args]  # fmt: skip
    assert not made, f"a Random without a seed in line {made}"
    clocks = [n.lineno for n in ast.walk(tree) if isinstance(n, ast.Attribute) and n.attr in {"now", "utcnow", "today"}
              and ast.unparse(n.value) in {"datetime", "datetime.datetime", "date", "datetime.date"}]  # fmt: skip
    assert not clocks, f"reads the clock in line {clocks}"


def test_rooms_import_only_what_stands_before_them() -> None:
    wrong = [
        f"{module} imports {other}"
        for module, others in dependencies().items()
        for other in others
        if module != "node" != other
        if ROOMS.index(room(other)) > ROOMS.index(room(module))
    ]
    assert not wrong, "\n".join(sorted(wrong))


def test_services_do_not_import_each_other() -> None:
    wrong = []
    for module, others in dependencies().items():
        if below(module, ("node.services",)) and module != "node.services":
            own = ".".join(module.split(".")[:3])
            wrong += [
                f"{module} imports {other}"
                for other in others
                if below(other, ("node.services",)) and not below(other, (own,))
            ]
    assert not wrong, "\n".join(sorted(wrong))


def test_no_files_and_no_folders_import_each_other_in_a_circle() -> None:
    files = dependencies()
    folders: dict[str, set[str]] = {}
    for module, others in files.items():
        folders.setdefault(folder(module), set()).update({folder(other) for other in others} - {folder(module)})
    for graph in (files, folders):
        graphlib.TopologicalSorter(graph).prepare()  # raises CycleError, which names the circle


@pytest.mark.parametrize("package", PACKAGES)
def test_layers(package: str) -> None:
    wrong = []
    for path in sources(ROOT / package):
        for module, name in imports(path):
            whole = f"{module}.{name}" if name else module
            if module.split(".")[0] in STDLIB or below(module, LAYERS[package]) or below(whole, LAYERS[package]):
                continue
            wrong.append(f"{label(path)} imports {whole}")
    assert not wrong, "\n".join(wrong)


def test_only_the_document_knows_the_crdt_library() -> None:
    users = [label(p) for package in PACKAGES for p in sources(ROOT / package)
             if any(below(module, ("pycrdt",)) for module, _ in imports(p))]  # fmt: skip
    assert users == ["state/document.py"]


def test_the_tui_speaks_http_only() -> None:
    """The node does not import it. A command starts it as a process of its own."""
    users = {label(p) for p in sources(ROOT / "node") if any(below(module, ("tui",)) for module, _ in imports(p))}
    assert not users


def test_the_plugin_example_needs_the_api_only() -> None:
    """A third party's package builds on `collect_node.plugin` alone."""
    known = ("collect_node.plugin", "collect_example", "plugins.starter", "msgspec", "pytest")
    for path in sources(EXAMPLE) + sources(ROOT / "plugins" / "starter"):
        wrong = [f"{m}.{n}" for m, n in imports(path) if m.split(".")[0] not in STDLIB and not below(f"{m}.{n}", known)]
        assert not wrong, f"{label(path)} imports {wrong}"


def test_no_member_of_a_plugin_is_looked_up_by_name() -> None:
    """The base classes declare every member with its default, so that mypy checks each use."""
    members = {name for base in (Source, Sink, Transform) for name in [*dir(base), *get_type_hints(base)]} - set(
        dir(object)
    ) | {"find_ignored"}
    wrong = [
        f"{label(path)}:{call.lineno}"
        for package in ("collect_node", "node", "plugins")
        for path in sources(ROOT / package)
        for call in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(call, ast.Call) and ast.unparse(call.func) in ("getattr", "hasattr", "setattr")
        if ast.unparse(call.args[1]).strip("'") in members
        or re.search(r"\b(plugin|source|collector|sink|transform)\b", ast.unparse(call.args[0]))
    ]
    assert not wrong


def test_the_node_knows_no_internals_of_file_sinks() -> None:
    modules = {module for path in sources(ROOT / "node") for module, _ in imports(path)}
    assert not [module for module in modules if below(module, ("plugins.files.writing",))]


def test_importing_the_contract_loads_only_msgspec() -> None:
    script = "import sys; old = {*sys.modules}; import collect_node.plugin.testing; print(*{*sys.modules} - old)"
    loaded = subprocess.check_output([sys.executable, "-c", script], cwd=ROOT, text=True).split()
    packages = {name.partition(".")[0] for name in loaded if not name.startswith("_")}
    assert packages - STDLIB <= {"collect_node", "msgspec", "typing_extensions"}


@pytest.mark.parametrize("folder", [*PACKAGES, "tests", "examples"])
def test_files_are_named_after_what_they_hold(folder: str) -> None:
    for path in sources(ROOT / folder):
        assert path.stem not in NAMELESS, f"{label(path)}: name it after what it holds"


@pytest.mark.parametrize("package", PACKAGES)
def test_packages_are_typed(package: str) -> None:
    assert (ROOT / package / "py.typed").is_file()


@pytest.mark.parametrize("folder", [*PACKAGES, "tests"])
def test_every_folder_is_a_package(folder: str) -> None:
    """Without `__init__.py` two tests of one name shadow each other."""
    for path in sources(ROOT / folder):
        assert (path.parent / "__init__.py").is_file(), f"{label(path.parent)} has no __init__.py"


def test_no_star_imports() -> None:
    for folder in (*PACKAGES, "tests", "examples"):
        for path in sources(ROOT / folder):
            assert all(name != "*" for _, name in imports(path)), label(path)


@pytest.mark.parametrize("package", PACKAGES)
def test_no_field_hides_the_type_of_another(package: str) -> None:
    """Python 3.14 reads annotations after the class is made. Beside a field `bytes`, the type `bytes` is that field."""
    for path in sources(ROOT / package):
        for made in (each for each in ast.parse(path.read_bytes()).body if isinstance(each, ast.ClassDef)):
            fields = [each for each in made.body if isinstance(each, ast.AnnAssign)]
            names = {ast.unparse(each.target) for each in fields}
            names |= {each.name for each in made.body if isinstance(each, ast.FunctionDef)}
            used = {n.id for each in fields for n in ast.walk(each.annotation) if isinstance(n, ast.Name)}
            assert not names & used, f"{label(path)}: {made.name}"
