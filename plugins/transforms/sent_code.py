"""Checks and imports the code that was sent with a task.

A bundle is never unpacked, and never on `sys.path`. Its modules are imported from memory, below a package with a unique
name, and only their own `import` statements lead there. So they hide nothing from other code, and two versions of a
module can run in one worker, even if a function imports it in the middle of a run.
"""

import builtins
import importlib
import importlib.abc
import itertools
import re
import sys
import threading
from collections.abc import Hashable, Iterable, Mapping, Sequence
from importlib.machinery import ModuleSpec
from pathlib import PurePosixPath, PureWindowsPath
from types import ModuleType
from typing import Any

import msgspec

from collect_node._plugin.functions import InvalidFunction
from collect_node.platform.installation import INTERNAL_PACKAGES
from collect_node.plugin import PluginContext
from collect_node.schema.code import MAX_CODE_BYTES, CodeBundle
from plugins.transforms.function_code import (
    REFERENCE,
    REFERENCE_FORMS,
    FunctionCode,
    build_import_error,
    get_member,
    read_pinned_code,
)

MAX_PATH_LENGTH = 255
MAX_FILES = 2000
_MODULE_PATH = re.compile(r"(\w+/)*\w+\.py")
_RESERVED_NAMES = INTERNAL_PACKAGES | sys.stdlib_module_names | {"collect_node", "__init__", "__main__"}
_UNNAMED = "<function>"
"""The module of a function's file that no `import` can name, such as `my-feed.py` or `code.py`."""

_importers: dict[Hashable, "BundleImporter"] = {}
"""By code and thread."""
_package_numbers = itertools.count()
_meta_path_lock = threading.Lock()


def check_bundle(bundle: CodeBundle) -> None:
    """Raise InvalidFunction if a bundle is too large, or has a name that is not allowed. It parses no code."""
    if len(bundle.function) > MAX_PATH_LENGTH or not REFERENCE.fullmatch(bundle.function):
        raise InvalidFunction(f"write the function as {REFERENCE_FORMS}")
    path = PureWindowsPath(bundle.function.rpartition(":")[0])  # it knows both kinds of slashes
    if path.anchor or ".." in path.parts:
        raise InvalidFunction("the path leaves its folder; write it from the task's or the current folder, without ..")
    if not re.fullmatch("[0-9a-f]{16}", bundle.digest):
        raise InvalidFunction("digest must have 16 hexadecimal digits")

    size = sum(len(text.encode()) for text in bundle.files.values())
    if size > MAX_CODE_BYTES or len(bundle.files) > MAX_FILES:
        raise InvalidFunction(
            f"the code has {size:,} bytes in {len(bundle.files):,} files, and at most 1 MB in {MAX_FILES:,} files can "
            "be sent; install the larger modules on the nodes as a library"
        )

    for name in sorted(bundle.files):
        if name == _get_named_file(bundle):
            continue
        if len(name) > MAX_PATH_LENGTH or not _MODULE_PATH.fullmatch(name):
            raise InvalidFunction(f"{name[:100]!r} is not a module within the folder, such as shop/prices.py")
        if _name_module(name) == _UNNAMED:
            raise InvalidFunction(f"{name} would hide a module of Python or of collect-node; rename it")
    if _name_main_module(bundle) not in map(_name_module, bundle.files):
        raise InvalidFunction("the file of the function is missing; add it to files")


def _get_named_file(bundle: CodeBundle) -> str | None:
    """Return the key in `files` for `path/file.py:name`; None for `module:name`."""
    module = bundle.function.rpartition(":")[0]
    return PurePosixPath(module).name if module.endswith(".py") else None


def _name_module(file: str) -> str:
    name = file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    is_importable = _MODULE_PATH.fullmatch(file) and name.partition(".")[0] not in _RESERVED_NAMES
    return name if is_importable else _UNNAMED


def _name_main_module(bundle: CodeBundle) -> str:
    file = _get_named_file(bundle)
    return _name_module(file) if file else bundle.function.rpartition(":")[0]


def identify_modules(bundle: CodeBundle) -> Hashable:
    """Return a key that is equal for the bundles of all functions in one module."""
    return bundle.tenant, bundle.function.rpartition(":")[0], frozenset(bundle.files.items())


def list_own_packages(bundle: CodeBundle) -> set[str]:
    """List the top-level names whose import always leads into the bundle. The function's file may name a library."""
    return {_name_module(file).partition(".")[0] for file in bundle.files} - {_name_main_module(bundle), _UNNAMED}


class BundleImporter(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Provides one copy of the modules of a bundle, from its creation until `unload_modules`."""

    def __init__(self, bundle: CodeBundle) -> None:
        self._bundle = bundle
        self._root = f"_collect_code_{next(_package_numbers)}"
        self._files = {f"{self._root}.{_name_module(file)}": file for file in sorted(bundle.files)}
        self._packages = {
            ".".join((self._root, *folder.parts)) for file in bundle.files for folder in PurePosixPath(file).parents
        }

        self.main_module = f"{self._root}.{_name_main_module(bundle)}"
        if file := _get_named_file(bundle):
            if self.main_module in self._packages:  # shop.py lies beside the package shop/
                self.main_module = f"{self._root}.{_UNNAMED}"
                self._files = {name: other for name, other in self._files.items() if other != file}
            self._files[self.main_module] = file

        with _meta_path_lock:
            sys.meta_path.append(self)

    def load_function(self, reference: str) -> Any:
        """Run the main module, unless it has run before. Raises InvalidFunction."""
        label, _, name = reference.rpartition(":")
        try:
            module = importlib.import_module(self.main_module)
        except (Exception, SystemExit) as error:  # noqa: BLE001 -- the user's code may raise anything
            raise build_import_error(error, label) from None
        return get_member(module, name, label)

    def unload_modules(self) -> None:
        # Another thread may be in an import, and would skip a finder if its list became shorter.
        with _meta_path_lock:
            sys.meta_path = [finder for finder in sys.meta_path if finder is not self]
        for name in (*self._files, *self._packages):
            sys.modules.pop(name, None)

    def find_spec(self, fullname: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        if fullname in self._files or fullname in self._packages:
            return ModuleSpec(fullname, self, is_package=fullname in self._packages)
        return None

    def exec_module(self, module: ModuleType) -> None:
        if file := self._files.get(module.__name__):  # a package may have no __init__.py
            # `__file__` is absolute, so that a path which is derived from it does not lead to the folders of tasks.
            module.__file__ = f"/{self._root}/{file}"
            vars(module)["__builtins__"] = vars(builtins) | {"__import__": self._import_module}
            exec(compile(self._bundle.files[file], file, "exec"), vars(module))  # noqa: S102 -- an admin has sent it

    def _import_module(
        self,
        name: str,
        globals: Mapping[str, Any] | None = None,  # noqa: A002 -- the signature of `__import__`
        locals: Mapping[str, Any] | None = None,  # noqa: A002 -- likewise
        fromlist: Sequence[str] = (),
        level: int = 0,
    ) -> ModuleType:
        """Carry out an `import` statement of the bundle."""
        top = f"{self._root}.{name.partition('.')[0]}"
        # In a file stripe.py, `import stripe` means the library.
        names_itself = top == (globals or {}).get("__name__") and top not in self._packages
        if level or names_itself or self.find_spec(top) is None:
            return builtins.__import__(name, globals, locals, fromlist, level)
        module = builtins.__import__(f"{self._root}.{name}", globals, locals, fromlist)
        return module if fromlist else sys.modules[top]


class SentCode:
    """The counterpart of `FunctionCode` for a bundle."""

    def __init__(self, bundle: CodeBundle) -> None:
        self._bundle = bundle
        self._module = bundle.function.rpartition(":")[0]
        self._key = identify_modules(bundle)

    def to_bundle(self) -> CodeBundle:
        return self._bundle

    def choose_thread(self, references: Iterable[str]) -> Hashable:
        """Return the key of the function's thread, which the task's other functions of the same module share."""
        return self._key, frozenset(other for other in references if other.rpartition(":")[0] == self._module)

    def load_function(self) -> Any:
        """Run the module, unless this thread has run the same code before. Raises InvalidFunction."""
        key = (self._key, threading.get_ident())
        if key not in _importers:
            _importers[key] = BundleImporter(self._bundle)
        return _importers[key].load_function(self._bundle.function)


def find_code(reference: str, digest: str, context: PluginContext) -> FunctionCode | SentCode:
    """Return the code that a task was submitted with, sent or allowed. Raises Retryable and InvalidFunction."""
    if context.internal.sent_code:
        return SentCode(msgspec.json.decode(context.internal.sent_code, type=CodeBundle))
    return read_pinned_code(reference, digest, context.internal.functions)
