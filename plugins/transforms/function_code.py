"""Finds, fingerprints and loads the function that a task names as `path/file.py:name` or `module:name`.

The digest of a function covers its file, and the files of the same project that it imports, directly or not. Comments
and layout do not count. Installed libraries and data files do not count either. Computing it runs none of the code.
"""

import ast
import contextlib
import functools
import hashlib
import importlib
import importlib.abc
import importlib.util
import re
import sys
import threading
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

from collect_node._functions import name_module
from collect_node._plugin.functions import LIBRARY_FOLDERS, InvalidFunction, MissingCode, describe_exception
from collect_node._plugin.remedies import Phrase
from collect_node.platform.installation import INTERNAL_PACKAGES, INTERNAL_ROOT
from collect_node.plugin import Retryable
from collect_node.schema.code import CodeBundle
from plugins.shared.options.decoding import find_nearest_name

CALLER = "<caller>"
"""Stands for the module of a function that runs in the process which has called `collect_node.copy`. Its name is that
of its socket, and ends with its digest."""
REFERENCE = re.compile(r"([^\0#]+\.py|(?!\d)\w+(\.\w+)*):(?!\d)\w+")
REFERENCE_FORMS = '"path/file.py:name" or "module:name"'

_modules: dict[tuple[Path, str, int], ModuleType] = {}
"""The modules that this process has loaded, by file, digest and thread."""
_import_lock = threading.Lock()
"""Loading a module changes `sys.path` and `sys.modules`, which all threads share."""
_imported_names: set[str] = set()
"""The names in `sys.modules` that belong to the projects of these modules."""
_own_folders: list[str] = []
"""The folders that were added to `sys.path`."""


class _DigestedFileLoader(importlib.abc.SourceLoader):
    """Imports a file with the content from which its digest was computed, even if it has been edited since."""

    def __init__(self, file: Path, content: bytes) -> None:
        self._file = file
        self._content = content

    def get_filename(self, _fullname: str) -> str:
        return str(self._file)

    def get_data(self, _path: str) -> bytes:
        return self._content


class FunctionCode:
    """The files of a function as they are now. `folder`: where relative paths begin. Raises InvalidFunction."""

    def __init__(self, reference: str, folder: str) -> None:
        self._module, _, self._name = reference.rpartition(":")
        self._is_file = self._module.endswith(".py")
        self._sources: dict[str, tuple[Path, bytes]] = {}
        """The file and the content of each module, by name. A file that the task names has the module name ""."""
        self._imports: set[str] = set()
        if self._is_file:
            self._file = Path(folder, self._module)
            self._root = self._file.parent
        else:
            self._root = _find_root(self._module.partition(".")[0], Path(folder))
            self._file = _find_file(self._root, self._module) or Path()
            if not self._file.name:
                _refuse_name_clash(self._module, self._root)
                raise MissingCode(f"there is no module {self._module!r}; install it, or write path/file.py:name")

        self._add_module("" if self._is_file else self._module, self._file)
        digests = sorted((name, _analyze_source(source)[0]) for name, (_, source) in self._sources.items())
        self.digest = hashlib.blake2b(repr(digests).encode(), digest_size=8).hexdigest()

    def _add_module(self, name: str, file: Path) -> None:
        try:
            self._sources[name] = file, file.read_bytes()
            imports = _analyze_source(self._sources[name][1])[1]
        except OSError as error:
            raise MissingCode(f"{file} cannot be read: {error.strerror}; check the path") from None
        except SyntaxError as error:
            raise InvalidFunction(f"SyntaxError in {file}, line {error.lineno}: {error.msg}") from None
        except (ValueError, RecursionError):
            raise InvalidFunction(f"{file} is not Python code") from None

        package = name if file.stem == "__init__" else name.rpartition(".")[0]
        for imported in (package, *imports):
            with contextlib.suppress(ImportError):  # a relative import without a package
                other = importlib.util.resolve_name(imported, package)
                self._imports.add(other)
                if other and other not in self._sources and (path := self._find_own_file(other)):
                    self._add_module(other, path)

    def _find_own_file(self, name: str) -> Path | None:
        is_library = str(self._root) in LIBRARY_FOLDERS and name.partition(".")[0] != self._module.partition(".")[0]
        return None if is_library else _find_file(self._root, name)

    def choose_thread(self, references: Iterable[str]) -> Hashable:
        """Return the key of the thread that loads and calls the function. `references`: all functions of the task.

        A module's functions share its global variables, and thus a thread. A task with other functions of the module
        gets its own thread and its own copy, unless the module is a library, which may not survive a second import.
        """
        siblings = frozenset(reference for reference in references if reference.rpartition(":")[0] == self._module)
        return self._file, self.digest, None if str(self._root) in LIBRARY_FOLDERS else siblings

    def load_function(self) -> Any:
        """Run the module, unless this thread has run the same code before. Returns the object with the name."""
        key = (self._file, self.digest, threading.get_ident())
        if key not in _modules:
            with _import_lock:
                for module in sorted(self._imports.union(self._sources)):
                    _refuse_name_clash(module, self._root)
                _modules[key] = self._run_module()
        return get_member(_modules[key], self._name, str(self._file))

    def export_files(self, folders: Sequence[Path]) -> dict[str, str]:
        """Return `CodeBundle.files`. Raises InvalidFunction for a file, or a link, that leaves all these folders."""
        files = {}
        for file, content in self._sources.values():
            if not any(file.resolve().is_relative_to(folder.resolve()) for folder in folders):
                raise InvalidFunction(f"{file.resolve()} is outside the folder, so it is not sent; move it there")
            try:
                files[file.relative_to(self._root).as_posix()] = importlib.util.decode_source(content)
            except (SyntaxError, UnicodeDecodeError):
                raise InvalidFunction(f"{file} is not valid text; save it as UTF-8") from None
        return files

    def to_bundle(self) -> CodeBundle:
        """Return the same code as a bundle. Raises InvalidFunction if that would import other files."""
        for package in {name.partition(".")[0] for name in self._sources if name}:
            if _find_root(package, self._root) != self._root:
                raise InvalidFunction(f"an installed library hides the module {package!r}")
        files = self.export_files([file for file, _ in self._sources.values()])
        return CodeBundle(function=f"{self._module}:{self._name}", tenant="", digest=self.digest, files=files)

    def _run_module(self) -> ModuleType:
        """Import the module. A worker outlives edits of the code, so it first forgets those of earlier versions."""
        for name in _imported_names.intersection(self._sources):
            sys.modules.pop(name, None)
        _imported_names.update(self._sources.keys() - sys.modules.keys())
        _put_on_path(self._root)
        sys.dont_write_bytecode = True  # cached bytecode misses an edit within the same second
        try:
            if not self._is_file:
                return importlib.import_module(self._module)
            module = ModuleType(name_module(self._file, len(_modules)))
            module.__file__ = str(self._file)
            sys.modules[module.__name__] = module  # dataclasses and process pools look it up
            _DigestedFileLoader(*self._sources[""]).exec_module(module)
        except (Exception, SystemExit) as error:  # noqa: BLE001 -- the user's code may raise anything
            raise build_import_error(error, self._module) from None
        return module


def build_import_error(error: BaseException, module: str) -> InvalidFunction:
    fault = describe_exception(error, f"importing {module}")
    if isinstance(error, SyntaxError):  # the code was parsed for its digest, so another host may understand it
        version = f"{sys.version_info.major}.{sys.version_info.minor}"
        return MissingCode(f"importing {module} raised SyntaxError on a host with Python {version}: {error}")
    return InvalidFunction(f"{fault.summary}: {fault.detail}")


def get_member(module: ModuleType, name: str, label: str) -> Any:
    """Return the object with this name. Raises InvalidFunction, which calls the module `label`."""
    members = vars(module)
    if name not in members:
        near = find_nearest_name(name, [other for other, member in members.items() if callable(member)])
        hint = f"did you mean {near!r}?" if near else "check the name"
        raise InvalidFunction(f"{label} has no function {name!r}; {hint}")
    return members[name]


def has_function_file(reference: str, folder: Path) -> bool:
    module = reference.rpartition(":")[0]
    return (folder / module).is_file() if module.endswith(".py") else _find_file(folder, module) is not None


def _refuse_name_clash(module: str, root: Path) -> None:
    """Raise InvalidFunction if the user has this module, but its import would lead to an internal package."""
    package = module.partition(".")[0]
    if package not in INTERNAL_PACKAGES:
        return
    for folder in (root, *(Path(entry) for entry in sys.path if entry not in _own_folders)):
        if (file := _find_file(folder, module)) and not folder.samefile(INTERNAL_ROOT):
            raise InvalidFunction(
                f"{file} cannot be imported, because its name clashes with the package {package!r} of collect-node; "
                f"rename your {package!r}, for example to 'my_{package}'"
            )


def _put_on_path(root: Path) -> None:
    """Search the folder after those of the interpreter, so that it hides no library, but before other projects."""
    folder = str(root)
    if folder in _own_folders or folder not in sys.path:
        sys.path[:] = [entry for entry in sys.path if entry not in _own_folders]
        _own_folders[:] = [folder, *(other for other in _own_folders if other != folder)]
        sys.path.extend(_own_folders)
    importlib.invalidate_caches()


def get_allowed_folder(reference: str, allowed: Mapping[str, str]) -> str:
    """Return the folder in which the path of a function begins. Raises Retryable if this node does not allow it."""
    if reference not in allowed:
        raise Retryable(
            f"this node does not allow the function {reference!r}; "
            "add it to [exec] functions in node.toml, and restart the node",
            code="permission",
        )
    return allowed[reference]


def read_pinned_code(reference: str, digest: str, allowed: Mapping[str, str]) -> FunctionCode:
    """Return the code that a task was submitted with. Raises Retryable and InvalidFunction."""
    code = FunctionCode(reference, get_allowed_folder(reference, allowed))
    if code.digest != digest:
        raise MissingCode(
            f"the code of {reference} has changed, and a copy must not mix two versions; undo the change, or adopt "
            f"it: {Phrase('apply')}"
        )
    return code


def locate_function(reference: str, allowed: Mapping[str, str]) -> str:
    """Return the reference with an absolute path, which tells it from a file of the same name in another folder."""
    return ascii(Path(allowed.get(reference, ""), reference).as_posix()) if ".py:" in reference else reference


def find_digest(reference: str, folder: str) -> str:
    """Return the digest of a function. Raises InvalidFunction."""
    if reference.startswith(CALLER):
        return reference.rpartition("-")[2]
    return FunctionCode(reference, folder).digest


def _find_root(package: str, folder: Path) -> Path:
    """Return the folder that holds a top-level module: where it is installed, or else the given one."""
    with contextlib.suppress(ImportError, ValueError):
        spec = None if package in INTERNAL_PACKAGES else importlib.util.find_spec(package)
        if spec is None:
            return folder

        places = list(spec.submodule_search_locations or ())
        if spec.has_location:
            places.append(str(spec.origin))
        if places:
            root = Path(str(places[0])).parent
            return folder if str(root) in _own_folders else root
    return folder


def _find_file(root: Path, module: str) -> Path | None:
    stem = root.joinpath(*module.split("."))
    return next((file for file in (stem / "__init__.py", Path(f"{stem}.py")) if file.is_file()), None)


@functools.lru_cache(maxsize=1024)
def _analyze_source(source: bytes) -> tuple[str, tuple[str, ...]]:
    """Return the digest of a file, and the names that it imports. Some of these may not be modules."""
    tree = ast.parse(source)
    imports = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imports += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            base = "." * node.level + (node.module or "")
            prefix = f"{base}." if node.module else base
            imports += [base, *(prefix + alias.name for alias in node.names)]
    return hashlib.blake2b("\0".join(_iter_words(tree)).encode()).hexdigest(), tuple(imports)


def _iter_words(node: Any) -> Iterator[str]:
    """Spell a syntax tree without its empty fields, which differ between versions of Python."""
    if isinstance(node, ast.AST):
        yield type(node).__name__
        for name, value in ast.iter_fields(node):
            if value not in (None, []):
                yield name
                yield from _iter_words(value)
        yield ")"
    elif isinstance(node, list):
        for item in node:
            yield from _iter_words(item)
    else:
        yield ascii(node)
