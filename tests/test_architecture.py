"""Check the import rules and the conventions of the source tree."""

import ast
import functools
import gc
import graphlib
import inspect
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import TypeGuard, get_type_hints

import pytest

from collect_node._plugin.remedies import TASK_WORDING
from collect_node.plugin import Sink, Source, Transform
from node.commands.copy.messages import STREAM_WORDING
from node.commands.diff import DIFF_WORDING
from node.commands.migrate.session import MIGRATION_WORDING
from node.execution.host.one_result import OneResultSource
from node.features.targets.one_result.source import TargetsSource
from plugins.catalog.entry_points import read_entry_points
from plugins.catalog.traits import TRAITS, PluginTraits
from plugins.sql.database import Database, DatabaseRole
from plugins.sql.url import load_dialects

pytestmark = pytest.mark.costly

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("collect_node", "gossip", "node", "plugins", "sharding", "state", "tui")
EXAMPLE = ROOT / "examples" / "ftp"
IMPURE_MODULES = {
    "aiohttp", "asyncio", "concurrent", "ctypes", "fcntl", "glob", "io", "logging", "multiprocessing", "os", "pathlib",
    "psutil", "queue", "secrets", "select", "selectors", "shutil", "signal", "socket", "ssl", "structlog", "subprocess",
    "sys", "tempfile", "threading", "time", "urllib", "uuid", "uvloop", "zmq", "node.base.logs",
}  # fmt: skip
"""Modules that use the clock, the disk, the network, threads or randomness."""

IMPORT_ORDER = (
    "collect_node", "gossip", "sharding", "state", "plugins",
    "node.base", "node.spec", "node.config", "node.security", "node.mesh", "node.mesh.transport",
    "node.mesh.membership", "node.core",
    "node.features", "node.features.backup", "node.execution.remote", "node.execution.row_comparison", "node.execution",
    "node.features.targets", "node.features.sites.protocol", "node.features.sites.jobs", "node.features.diff",
    "node.job_catalog", "node.execution.workers",
    "node.runtime", "node.api", "node.service", "node.replication_slots", "node.features.sites", "node.services",
    "tui", "node.startup",
    "node.commands", "node.commands.terminal", "node.commands.logins", "node.commands.local_job", "node.commands.copy",
    "node.commands.diff", "node.commands.migrate", "node.commands.cli", "node.__main__",
)  # fmt: skip
"""A folder or module may import those listed before it, never those after it."""


LAYERS = {
    "collect_node": (
        "collect_node", "aiohttp", "msgspec", "yarl", "pyarrow", "yaml", "uvloop",
        "pytest",  # for the fixture in collect_node.client.testing, which only pytest imports
        "typing_extensions",  # for mypy
    ),
    "gossip": ("gossip", "msgspec"),
    "sharding": ("sharding", "gossip", "msgspec", "xxhash"),
    "state": (
        "state", "sharding", "gossip", "collect_node.platform", "cryptography", "pycrdt", "pyroaring", "msgspec",
        "xxhash", "collect_node._plugin.faults", "collect_node._plugin.notices", "collect_node._data.nesting",
        "collect_node._plugin.old_texts", "collect_node._plugin.final_state",
    ),
    "plugins": (
        "collect_node",
        "plugins", "msgspec", "aiohttp", "aiormq", "asyncmy", "asyncpg", "bson", "jmespath", "obstore", "pamqp",
        "pyarrow", "pymongo", "redis", "yarl", "feedparser", "multidict", "protego", "selectolax", "webencodings",
        "apprise", "playwright", "python_socks", "packaging", "cachetools", "chardet", "xxhash",
        "backports.zstd", "compression.zstd",  # the standard library has the second since Python 3.14
        "pgpq", "asyncssh", "clickhouse_connect", "deltalake", "duckdb", "fastavro", "lxml", "pyiceberg",
        "python_calamine", "sqlalchemy", "jwt", "urllib3", "confluent_kafka", "botocore", "psutil",
    ),
    "tui": ("tui", "collect_node", "rich", "msgspec"),
    "node": (
        "collect_node", "jwt", "obstore", "pyrage",
        "node", "gossip", "sharding", "state", "plugins", "tui", "aiohttp", "cronsim", "cyclopts", "dns", "msgspec",
        "prometheus_client", "psutil", "pyroaring", "rich", "structlog", "yaml", "yarl", "zeroconf", "zmq",
        "cryptography", "multidict", "redis", "cachetools",
        "aiormq", "pamqp", "pymongo", "asyncssh", "pyarrow",
    ),
}  # fmt: skip
"""What a package may import besides the standard library. A name stands for all that is below it."""

STDLIB = sys.stdlib_module_names
VAGUE_FILE_NAMES = {"utils", "util", "helpers", "helper", "manager", "managers", "common", "misc"}
SyntaxNodes = list[tuple[Path, ast.AST]]


def list_sources(folder: Path) -> list[Path]:
    return sorted(folder.rglob("*.py"))


@functools.cache
def parse_source(path: Path) -> ast.Module:
    return ast.parse(path.read_bytes())


@pytest.fixture(scope="module", autouse=True)
def _release_trees() -> Iterator[None]:
    """The syntax trees have millions of nodes. Looking for garbage among them takes as long as building them."""
    gc.disable()
    yield
    parse_source.cache_clear()
    gc.enable()


@functools.cache
def list_imports(path: Path) -> list[tuple[str, str]]:
    """(module, name) of every import, wherever it stands; name is empty for `import module`."""
    return list(_parse_imports(path))


def _walk_statements(parent: ast.AST) -> Iterator[ast.AST]:
    """Yield all nested statements. Unlike `ast.walk`, skip the expressions, which are most of a tree."""
    for block in ("body", "orelse", "finalbody", "handlers", "cases"):
        for statement in getattr(parent, block, ()):
            yield statement
            yield from _walk_statements(statement)


def _parse_imports(path: Path) -> Iterator[tuple[str, str]]:
    for statement in _walk_statements(parse_source(path)):
        if isinstance(statement, ast.Import):
            yield from ((alias.name, "") for alias in statement.names)
        elif isinstance(statement, ast.ImportFrom):
            assert statement.level == 0, f"{path}: line {statement.lineno}: a relative import"
            yield from ((statement.module or "", alias.name) for alias in statement.names)


@pytest.fixture(scope="module")
def product() -> SyntaxNodes:
    """Every node of the product's syntax trees, with its file."""
    paths = [path for package in PACKAGES for path in list_sources(ROOT / package)]
    return [(path, node) for path in paths for node in ast.walk(parse_source(path))]


def list_pure_sources() -> list[Path]:
    folders = (ROOT / "gossip", ROOT / "sharding", ROOT / "state", ROOT / "node" / "core")
    return [path for folder in folders for path in list_sources(folder) if "storage" not in path.parts]


@functools.cache
def build_import_graph() -> dict[str, set[str]]:
    """Map each module to the modules of this project that it imports, also inside functions."""
    modules = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
        for package in PACKAGES
        for path in list_sources(ROOT / package)
    }
    graph: dict[str, set[str]] = {}
    for module, path in modules.items():
        wanted = {f"{m}.{name}" if f"{m}.{name}" in modules else m for m, name in list_imports(path)}
        graph[module] = (wanted & modules.keys()) - {module}
    return graph


def find_import_unit(module: str) -> str:
    return max((name for name in IMPORT_ORDER if is_below(module, (name,))), key=len)


def find_folder(module: str) -> str:
    """Loose files of `node` and of `node.commands` count as folders of their own."""
    is_loose = module.rpartition(".")[0] in ("node", "node.commands")
    return module if is_loose or (ROOT / module.replace(".", "/")).is_dir() else module.rpartition(".")[0]


def is_below(module: str, allowed: tuple[str, ...]) -> bool:
    return any(module == name or module.startswith(f"{name}.") for name in allowed)


def format_path(path: Path) -> str:
    return str(path.relative_to(ROOT))


@pytest.mark.parametrize("path", list_pure_sources(), ids=format_path)
def test_a_core_is_pure(path: Path) -> None:
    """No clock, disk, network, thread or chance of its own; `random.Random` is a type of what is handed in."""
    reached = {module for module, _ in list_imports(path) if module.split(".")[0] in IMPURE_MODULES}
    reached |= {
        module
        for module, _ in list_imports(path)
        if is_below(module, ("collect_node.platform", "node.base.clock", "node.base.data_directory", "state.storage"))
    }
    assert not reached, f"imports {sorted(reached)}"
    nodes = list(ast.walk(parse_source(path)))
    used = {name.attr for name in nodes if isinstance(name, ast.Attribute)
            and isinstance(name.value, ast.Name) and name.value.id == "random"}  # fmt: skip
    used |= {name for module, name in list_imports(path) if module == "random" and name}
    assert used <= {"Random"}, f"uses the chance of the process: random.{sorted(used)}"
    unseeded = [call.lineno for call in nodes if isinstance(call, ast.Call)
            and ast.unparse(call.func) in {"random.Random", "Random"} and not call.args]  # fmt: skip
    assert not unseeded, f"a Random without a seed in line {unseeded}"
    clocks = [n.lineno for n in nodes if isinstance(n, ast.Attribute) and n.attr in {"now", "utcnow", "today"}
              and ast.unparse(n.value) in {"datetime", "datetime.datetime", "date", "datetime.date"}]  # fmt: skip
    assert not clocks, f"reads the clock in line {clocks}"


def test_folders_import_only_what_stands_before_them() -> None:
    wrong = [
        f"{module} imports {other}"
        for module, others in build_import_graph().items()
        for other in others
        if module != "node" != other
        if IMPORT_ORDER.index(find_import_unit(other)) > IMPORT_ORDER.index(find_import_unit(module))
    ]
    assert not wrong, "\n".join(sorted(wrong))


def test_the_architecture_page_shows_the_folders_of_the_node() -> None:
    page = (ROOT / "docs/internals/architecture.md").read_text(encoding="utf-8")
    picture = page.split("```")[1]
    folders = {path.parent.name for path in (ROOT / "node").glob("*/__init__.py")}
    assert set(re.findall(r"node/(\w+)", picture)) == folders


def test_no_class_of_an_sql_dialect_has_over_forty_public_methods() -> None:
    """Inherited methods and properties count too."""
    load_dialects()
    classes: list[type[object]] = [Database, DatabaseRole]
    while classes:
        current = classes.pop()
        classes += [child for child in current.__subclasses__() if child.__module__.startswith("plugins.")]
        methods = inspect.getmembers(current, lambda member: callable(member) or isinstance(member, property))
        assert sum(not name.startswith("_") for name, _ in methods) <= 40, current


def test_shared_sql_code_imports_no_dialect() -> None:
    dialects = ("plugins.duckdb", "plugins.mysql", "plugins.postgresql", "plugins.sqlite")
    wrong = [
        f"{module} imports {other}"
        for module, others in build_import_graph().items()
        for other in others
        if is_below(module, ("plugins.sql",)) and is_below(other, dialects)
    ]
    assert not wrong, "\n".join(sorted(wrong))


def test_a_sink_knows_a_scope_and_no_site(product: SyntaxNodes) -> None:
    """The sites of `plugins.web` are web sites."""
    users = {
        path.parent.name
        for path, node in product
        if (isinstance(node, ast.Attribute) and node.attr == "site")
        or (isinstance(node, ast.Name) and node.id == "SITE")
        if path.is_relative_to(ROOT / "plugins")
    }
    assert users <= {"web"}


def test_the_layers_of_execution_import_only_earlier_ones() -> None:
    layers = [f"node.execution.{name}" for name in ("host", "pipeline", "checks", "stages", "jobs", "workers")]
    for module, others in build_import_graph().items():
        if (folder := find_folder(module)) in layers:
            assert not {*map(find_folder, others)} & {*layers[layers.index(folder) + 1 :]}, module


def test_the_pipeline_names_no_feature() -> None:
    """It cannot even see the task. A feature is a stage; see docs/internals/architecture.md."""
    parts = {f"node.execution.pipeline.{name}" for name in ("source", "stage", "sinks", "progress")}
    basics = {"collect_node.plugin", "node.core.protocol.jobs"}
    basics |= {f"node.execution.host.{name}" for name in ("loop", "plugin_host", "records")}
    assert build_import_graph()["node.execution.pipeline.pipeline"] <= parts | basics
    words = set(re.findall("[a-z]+", (ROOT / "node/execution/pipeline/pipeline.py").read_text().lower()))
    features = {"info", "spec", "site", "buffer", "mask", "mirror", "quota", "replay", "filter", "sample", "transform"}
    assert not {word.removesuffix("s") for word in words} & features


def test_only_the_assembly_chooses_stages(product: SyntaxNodes) -> None:
    classes = [node for _, node in product if isinstance(node, ast.ClassDef)]
    stages = {node.name for node in classes if "Stage" in map(ast.unparse, node.bases)}
    uses = {(node.id, path.name) for path, node in product if isinstance(node, ast.Name) and node.id in stages}
    assert uses == {(stage, "assembly.py") for stage in stages} != set()


def test_each_check_is_in_the_checklist() -> None:
    graph = build_import_graph()
    checks = {module for module in graph if module.startswith("node.execution.checks.")}
    unlisted = {module.rpartition(".")[2] for module in checks - graph["node.execution.checks.checklist"]}
    assert unlisted == {"checklist", "shared_names"}


def test_no_class_of_execution_has_over_forty_public_methods() -> None:
    for path in list_sources(ROOT / "node" / "execution"):
        for class_def in (each for each in parse_source(path).body if isinstance(each, ast.ClassDef)):
            names = [each.name for each in class_def.body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)]
            assert sum(not name.startswith("_") for name in names) <= 40, class_def.name


POLICY_NAMES = {"CALLER_POLICY", "COPY_POLICY", "NODE_POLICY", "TASK_POLICY", "PRIVATE_MESH_ID"}


def asks_for_caller(node: ast.AST) -> bool:
    """Check whether an expression finds out if a command runs it. The identity in a sink may say who wrote it."""
    match node:
        case ast.Attribute(owner, "is_command" | "as_caller", ast.Load()):
            return not re.search(r"(identity|other|writer)$", ast.unparse(owner))
        case ast.Name("is_command" | "as_caller", ast.Load()):
            return True
    return any(
        isinstance(part, ast.Name) and part.id in POLICY_NAMES
        for operand in list_compared(node)
        for part in ast.walk(operand)
    )


def test_the_engine_asks_for_a_policy_and_not_for_its_caller(product: SyntaxNodes) -> None:
    """Read a field of `RunPolicy` or `ProcessPolicy`. The flag `is_command` is only passed on, to be sent or stored."""
    allowed = {node.value for _, node in product if isinstance(node, ast.keyword) and node.arg == "is_command"}
    for _, node in product:
        is_decoder = isinstance(node, ast.FunctionDef) and node.name == "run_policy"
        if is_decoder or (isinstance(node, ast.ClassDef) and node.name == "TaskIdentity"):
            allowed.update(part for part in ast.walk(node) if isinstance(part, ast.Attribute))

    wrong = [
        f"{format_path(path)}: {ast.unparse(node)}"
        for path, node in product
        if asks_for_caller(node) and (node not in allowed or isinstance(node, ast.Compare))
    ]
    assert not wrong, "\n".join(wrong)


def test_services_do_not_import_each_other() -> None:
    wrong = []
    for module, others in build_import_graph().items():
        if is_below(module, ("node.services",)) and module != "node.services.catalog":
            own = ".".join(module.split(".")[:3])
            wrong += [
                f"{module} imports {other}"
                for other in others
                if is_below(other, ("node.services",)) and not is_below(other, (own,))
            ]
    assert not wrong, "\n".join(sorted(wrong))


def test_other_services_only_call_the_services_of_sites() -> None:
    services = ("node.features.sites.main", "node.features.sites.uplink")
    for module, others in build_import_graph().items():
        if is_below(module, ("node.services", *services)) and module != "node.services.catalog":
            assert {*map(find_folder, others)} & {*services} <= {find_folder(module)}, module


def test_only_processes_that_run_jobs_import_the_job_catalog() -> None:
    users = {module for module, others in build_import_graph().items() if "node.job_catalog" in others}
    assert users == {"node.execution.workers.worker", "node.commands.local_job"}


def test_the_engine_knows_the_traits_of_the_source_of_targets() -> None:
    traits = [name for name, value in inspect.getmembers(Source) if not (name.startswith("_") or callable(value))]
    assert "sharded" in traits
    assert [name for name in traits if getattr(OneResultSource, name) != getattr(TargetsSource, name)] == []


def test_no_files_and_no_folders_import_each_other_in_a_circle() -> None:
    files = build_import_graph()
    folders: dict[str, set[str]] = {}
    for module, others in files.items():
        folders.setdefault(find_folder(module), set()).update(
            {find_folder(other) for other in others} - {find_folder(module)}
        )
    for graph in (files, folders):
        graphlib.TopologicalSorter(graph).prepare()  # raises CycleError, which names the circle


@pytest.mark.parametrize("package", PACKAGES)
def test_a_package_imports_only_what_its_layer_allows(package: str) -> None:
    wrong = []
    for path in list_sources(ROOT / package):
        for module, name in list_imports(path):
            whole = f"{module}.{name}" if name else module
            if module.split(".")[0] in STDLIB or is_below(module, LAYERS[package]) or is_below(whole, LAYERS[package]):
                continue
            wrong.append(f"{format_path(path)} imports {whole}")
    assert not wrong, "\n".join(wrong)


def test_only_the_document_knows_the_crdt_library() -> None:
    users = [format_path(p) for package in PACKAGES for p in list_sources(ROOT / package)
             if any(is_below(module, ("pycrdt",)) for module, _ in list_imports(p))]  # fmt: skip
    assert users == ["state/document.py"]


def test_the_tui_speaks_http_only() -> None:
    """The node does not import it. A command starts it as a process of its own."""
    users = {
        format_path(p)
        for p in list_sources(ROOT / "node")
        if any(is_below(module, ("tui",)) for module, _ in list_imports(p))
    }
    assert not users


def test_the_plugin_example_needs_the_api_only() -> None:
    """A third party's package builds on `collect_node.plugin` alone."""
    own_packages = ("collect_ftp", "collect_acme", "plugins.starter")
    known = ("collect_node.plugin", *own_packages, "msgspec", "pyftpdlib", "pytest")
    for path in (
        list_sources(EXAMPLE) + list_sources(EXAMPLE.with_name("acme")) + list_sources(ROOT / "plugins" / "starter")
    ):
        wrong = [
            f"{m}.{n}"
            for m, n in list_imports(path)
            if m.split(".")[0] not in STDLIB and not is_below(f"{m}.{n}", known)
        ]
        assert not wrong, f"{format_path(path)} imports {wrong}"


def test_no_member_of_a_plugin_is_looked_up_by_name(product: SyntaxNodes) -> None:
    """The base classes declare every member with its default, so that mypy checks each use."""
    members = {name for base in (Source, Sink, Transform) for name in [*dir(base), *get_type_hints(base)]} - set(
        dir(object)
    ) | {"find_ignored"}
    wrong = [
        f"{format_path(path)}:{call.lineno}"
        for path, call in product
        if isinstance(call, ast.Call) and isinstance(call.func, ast.Name)
        if call.func.id in ("getattr", "hasattr", "setattr")
        if path.relative_to(ROOT).parts[0] in ("collect_node", "node", "plugins")
        if ast.unparse(call.args[1]).strip("'") in members
        or re.search(r"\b(plugin|source|collector|sink|transform)\b", ast.unparse(call.args[0]))
    ]
    assert not wrong


def test_the_node_knows_no_internals_of_file_sinks() -> None:
    modules = {module for path in list_sources(ROOT / "node") for module, _ in list_imports(path)}
    assert not [module for module in modules if is_below(module, ("plugins.files.writing",))]


def test_importing_the_contract_loads_only_msgspec() -> None:
    script = "import sys; old = {*sys.modules}; import collect_node.plugin.testing; print(*{*sys.modules} - old)"
    loaded = subprocess.check_output([sys.executable, "-c", script], cwd=ROOT, text=True).split()
    packages = {name.partition(".")[0] for name in loaded if not name.startswith("_")}
    assert packages - STDLIB <= {"collect_node", "msgspec", "typing_extensions"}


@pytest.mark.parametrize("folder", [*PACKAGES, "tests", "examples"])
def test_files_are_named_after_what_they_hold(folder: str) -> None:
    for path in list_sources(ROOT / folder):
        assert path.stem not in VAGUE_FILE_NAMES, f"{format_path(path)}: name it after what it holds"


@pytest.mark.parametrize("package", PACKAGES)
def test_packages_are_typed(package: str) -> None:
    assert (ROOT / package / "py.typed").is_file()


@pytest.mark.parametrize("folder", [*PACKAGES, "tests"])
def test_every_folder_is_a_package(folder: str) -> None:
    """Without `__init__.py` two tests of one name shadow each other."""
    for path in list_sources(ROOT / folder):
        assert (path.parent / "__init__.py").is_file(), f"{format_path(path.parent)} has no __init__.py"


def test_no_star_imports() -> None:
    """`list_imports` also refuses relative imports. Only a file that may have either kind is parsed."""
    for folder in (*PACKAGES, "tests", "examples"):
        for path in list_sources(ROOT / folder):
            if re.search(r"\bimport[\s\\]*\*|\bfrom[\s\\]*\.", path.read_text(encoding="utf-8")):
                assert all(name != "*" for _, name in list_imports(path)), format_path(path)


@pytest.mark.parametrize("package", PACKAGES)
def test_no_field_hides_the_type_of_another(package: str) -> None:
    """Python 3.14 reads annotations after the class is made. Beside a field `bytes`, the type `bytes` is that field."""
    for path in list_sources(ROOT / package):
        for class_def in (each for each in parse_source(path).body if isinstance(each, ast.ClassDef)):
            fields = [each for each in class_def.body if isinstance(each, ast.AnnAssign)]
            names = {ast.unparse(each.target) for each in fields}
            names |= {each.name for each in class_def.body if isinstance(each, ast.FunctionDef)}
            used = {n.id for each in fields for n in ast.walk(each.annotation) if isinstance(n, ast.Name)}
            assert not names & used, f"{format_path(path)}: {class_def.name}"


def test_functions_of_a_module_are_named_with_a_verb_and_an_object(product: SyntaxNodes) -> None:
    """A method may be one verb, because its class is the object. Decorators and annotations read better short."""
    allowed = {"main", "copy", "read", "about", "handles"}
    wrong = [
        f"{format_path(path)}: {function.name}"
        for path, module in product
        if isinstance(module, ast.Module) and "starter" not in path.parts
        for function in module.body
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef) and function.name not in allowed
        if "_" not in function.name.strip("_") or function.name.endswith("_of")
    ]
    assert not wrong, "\n".join(wrong)


def test_a_public_class_name_occurs_once_in_a_package(product: SyntaxNodes) -> None:
    counts = Counter(
        (path.relative_to(ROOT).parts[0], node.name)
        for path, node in product
        if isinstance(node, ast.ClassDef) and not node.name.startswith("_") and "starter" not in path.parts
    )
    assert [name for name, count in counts.items() if count > 1] == []


def test_variables_and_constants_say_what_they_hold(product: SyntaxNodes) -> None:
    vague = re.compile(r"_?(found|one|some|told|said|MOST(_\w+)?)")
    wrong = [
        f"{format_path(path)}:{node.lineno}"
        for path, node in product
        if isinstance(node, ast.arg | ast.Name) and vague.fullmatch(node.arg if isinstance(node, ast.arg) else node.id)
        if path.parent.name != "schema"  # its fields are names of the HTTP API
    ]
    assert not wrong, "\n".join(wrong)


def test_conditional_expressions_are_not_nested(product: SyntaxNodes) -> None:
    wrong = [
        f"{format_path(path)}:{node.lineno}"
        for path, node in product
        if isinstance(node, ast.IfExp) and sum(isinstance(inner, ast.IfExp) for inner in ast.walk(node)) > 1
    ]
    assert not wrong, "\n".join(wrong)


PLATFORM_MODULES = (
    "_winapi", "ctypes", "fcntl", "grp", "msvcrt", "pty", "pwd", "resource", "termios", "tty", "uvloop", "winreg",
)  # fmt: skip
PLATFORM_NAMES = re.compile(
    r"sys\.platform|time\.(clock_gettime|CLOCK_\w+|pthread_\w+)|socket\.(AF_UNIX|TCP_(KEEP\w+|USER_TIMEOUT))"
    r"|os\.(name|f(data)?sync|p(read|write)|fork|exec\w+|kill(pg)?|get(e?[ug]id|pgrp)|sched_\w+|memfd_create|set_blocking"
    r"|O_(CLOEXEC|DIRECTORY|NOFOLLOW|NONBLOCK))|signal\.(SIG(?!INT|TERM|_)[A-Z0-9]+|setitimer|alarm|pthread_\w+)"
)
PLATFORM_METHODS = {"add_signal_handler", "create_unix_connection", "create_unix_server"}
PLATFORM_ARGUMENTS = {"dir_fd", "src_dir_fd", "dst_dir_fd", "pass_fds", "preexec_fn", "start_new_session"}


def is_platform_call(node: ast.AST) -> bool:
    match node:
        case ast.Import(names):
            return any(is_below(alias.name, PLATFORM_MODULES) for alias in names)
        case ast.ImportFrom(str(module), names):
            return is_below(module, PLATFORM_MODULES) or any(
                PLATFORM_NAMES.fullmatch(f"{module}.{alias.name}") for alias in names
            )
        case ast.Attribute(ast.Name(owner), name) if PLATFORM_NAMES.fullmatch(f"{owner}.{name}"):
            return True
        case ast.Attribute(_, name):
            return name in PLATFORM_METHODS
        case ast.keyword(argument):
            return argument in PLATFORM_ARGUMENTS
        case ast.Constant(str(text)):
            return re.match(r"/(proc|sys)(/|$)", text) is not None
    return False


def test_calls_that_depend_on_the_operating_system_have_one_home(product: SyntaxNodes) -> None:
    """They belong in `collect_node.platform`. The resolver of Kafka calls a library, not the system."""
    wrong = [
        f"{format_path(path)}: {ast.unparse(node)}"
        for path, node in product
        if is_platform_call(node) and path.parent != ROOT / "collect_node" / "platform"
    ]
    assert wrong == ["plugins/kafka/resolver.py: import ctypes"]


@pytest.mark.parametrize("system", [b"clickhouse", b"kafka"])
def test_the_node_does_not_name_a_later_system(system: bytes) -> None:
    """A system describes itself in `plugins/NAME/system.py`, so a new warehouse needs no change to the node."""
    files = [path for path in (ROOT / "node").rglob("*") if path.is_file() and "__pycache__" not in path.parts]
    assert [format_path(path) for path in files if system in path.read_bytes().lower()] == []


def list_plugin_names() -> set[str]:
    roles = ("sources", "sinks", "transforms")
    return {point.name for role in roles for point in read_entry_points(f"collect_node.{role}")}


def list_compared(node: ast.AST) -> list[ast.AST]:
    match node:
        case ast.Compare(left, _, others):
            return [left, *others]
        case ast.Match(subject, cases):
            return [subject, *(case.pattern for case in cases)]
    return []


def list_literals(node: ast.AST, constants: dict[str, ast.expr]) -> list[object]:
    """List the values that an operand spells out, itself or through a constant."""
    match node:
        case ast.Constant(value):
            return [value]
        case ast.Name(name) | ast.Attribute(_, name) if name in constants:
            return list_literals(constants[name], {})
        case ast.Tuple() | ast.List() | ast.Set() | ast.Starred() | ast.MatchValue() | ast.MatchOr():
            return [value for child in ast.iter_child_nodes(node) for value in list_literals(child, constants)]
    return []


def test_the_node_does_not_compare_the_name_of_a_plugin(product: SyntaxNodes) -> None:
    """It asks the plugin's class or `System`, or `plugins.catalog.traits`."""
    kinds = (ast.Assign, ast.Compare, ast.Match)
    nodes = [(path, node) for path, node in product if isinstance(node, kinds) and path.is_relative_to(ROOT / "node")]
    assignments = [node for _, node in nodes if isinstance(node, ast.Assign) and node.col_offset == 0]
    constants = {ast.unparse(node.targets[0]): node.value for node in assignments}
    names = list_plugin_names()
    wrong = [
        f"{format_path(path)}:{node.lineno}"
        for path, node in nodes
        if any(names.intersection(list_literals(operand, constants)) for operand in list_compared(node))
        if any(re.search(r"plugin|(info|system)\.(source|sink)$", ast.unparse(each)) for each in list_compared(node))
    ]
    assert not wrong, "\n".join(wrong)


def test_each_trait_belongs_to_a_plugin_and_is_used(product: SyntaxNodes) -> None:
    assert TRAITS.keys() <= list_plugin_names()
    assert {*PluginTraits.__struct_fields__} <= {node.attr for _, node in product if isinstance(node, ast.Attribute)}


def list_texts(product: SyntaxNodes) -> list[tuple[Path, str]]:
    """List the string literals, except for docstrings and the descriptions of options."""
    prose = {node.value for _, node in product if isinstance(node, ast.Expr)}
    prose |= {node.args[0] for _, node in product if is_call(node, "about") and node.args}
    return [
        (path, node.value)
        for path, node in product
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in prose
    ]


def is_call(node: ast.AST, *names: str) -> TypeGuard[ast.Call]:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in names


def test_no_plugin_spells_a_command(product: SyntaxNodes) -> None:
    """A plugin does not know its user's interface. It names an action of `collect_node._plugin.remedies`."""
    command = re.compile(r"`collect\b|--(full-refresh|reload|accept-|set |key\b|table\b)")
    wrong = [
        f"{format_path(path)}: {text}"
        for path, text in list_texts(product)
        if command.search(text)
        and format_path(path).startswith(("plugins", "collect_node/plugin/", "collect_node/_plugin/"))
        if path.name not in ("remedies.py", "old_texts.py")
    ]
    assert not wrong, "\n".join(wrong)


def test_each_notice_declares_its_effect(product: SyntaxNodes) -> None:
    """Only `outcomes` passes a notice on to `warn`. mypy checks that `report` gets a `NoticeText`, and no plain one."""
    wiring = {
        "collect_node/_plugin/context.py", "node/execution/host/notices.py", "node/execution/host/plugins.py",
        "node/execution/jobs/small_tasks.py",
    }  # fmt: skip
    wrong = [
        f"{format_path(path)}:{node.lineno}"
        for path, node in product
        if (isinstance(node, ast.Attribute) and node.attr == "warn" and format_path(path) not in wiring)
        or (is_call(node, "Notice") and path.name != "outcomes.py" and declares_loss(node))
    ]
    assert not wrong, "report as_note(...), as_warning(...), or a doubt or a gap of `outcomes`:\n" + "\n".join(wrong)


def declares_loss(notice: ast.Call) -> bool:
    return any(
        keyword.arg == "effect" and ast.unparse(keyword.value) in ("'doubt'", "'gap'") for keyword in notice.keywords
    )


def test_each_phrase_has_words_and_each_template_has_a_phrase(product: SyntaxNodes) -> None:
    """A misspelt name would leave a gap in a message, or give a command the words of a task."""
    calls = [node for _, node in product if is_call(node, "Phrase", "SetOption")]
    phrases = [
        (call.args[0].value, len(call.args) > 1 or is_call(call, "SetOption"))
        for call in calls
        if isinstance(call.args[0], ast.Constant)
    ]
    assert {name for name, has_text in phrases if not has_text} <= TASK_WORDING.keys()
    actions = {"rerun", "run", "full-refresh", "accept-sink", "set"}
    assert {*TASK_WORDING, *STREAM_WORDING, *DIFF_WORDING, *MIGRATION_WORDING} - dict(phrases).keys() == actions


def find_searched_phrase(node: ast.AST) -> str:
    match node:
        case ast.Compare(ast.Constant(str(text)), [ast.In() | ast.NotIn()]):
            return text
        case ast.Call(ast.Attribute(_, method), [ast.Constant(str(text)), *_]) if method in SEARCH_METHODS:
            return max(re.findall(r"[A-Za-z `-]+", text), key=len, default="")
    return ""


SEARCH_METHODS = {
    "compile", "endswith", "findall", "fullmatch", "match", "partition", "removeprefix", "removesuffix", "replace",
    "rpartition", "search", "split", "startswith", "sub",
}  # fmt: skip
FOREIGN_PHRASES = {
    " does not exist", "certificate verify failed", "verify failed", "no such table", "too big",
    "out of range", "value in", "zero date", "Connect to ", " is larger than ", "limit exceeded",
}  # fmt: skip
"""These are searched in the messages of a database or a library. Some message of ours happens to have them too."""


def test_no_code_searches_our_own_messages(product: SyntaxNodes) -> None:
    """Read the `Fault` of an error. A phrase counts as ours if the product has it more often than it searches it."""
    phrases = Counter(phrase for _, node in product if (phrase := find_searched_phrase(node)))
    texts = "\n".join(text for _, text in list_texts(product))
    sentences = {phrase for phrase in phrases if re.search(r"[a-z]{2} [a-z]{2}|--[a-z]+-", phrase)}
    ours = {phrase for phrase in sentences if texts.count(phrase) > phrases[phrase]}
    assert not sorted(ours - FOREIGN_PHRASES)
