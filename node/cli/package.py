"""`collect plugins new`: writes a package with a plugin to start from."""

import re
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from node.cli.failures import OK, USAGE, Failure
from node.cli.session import Flag

SHARED = ("README.md", "pyproject.toml", "__init__.py", "tests/__init__.py")
"""Files of `plugins.starter` that both kinds of packages get."""
WORDS = {"source": "sink", "Source": "Sink"}
"""The words to replace in the shared files when the package is for a sink."""
NAME = re.compile(r"[a-z][a-z0-9]*(-[a-z0-9]+)*")


def new(
    name: Annotated[str, Parameter(help="Its name in task files, such as weather-api.")],
    /,
    *,
    sink: Annotated[Flag, Parameter(help="Write a sink, not a source.")] = False,
) -> int:
    """Write a package with a working source, its tests, and a task. Change it to read your own system.

    For example:

        collect plugins new weather-api
        collect plugins new warehouse --sink
    """
    _check(name, "sink" if sink else "collector")
    folder, package = Path(f"collect-{name}"), f"collect_{name.replace('-', '_')}"
    try:
        folder.mkdir()
        for file, text in _files("sink" if sink else "source").items():
            path = folder / file.replace("plugins.starter", package)
            path.parent.mkdir(exist_ok=True)
            path.write_text(
                text.replace("plugins.starter", package).replace("starter", name), encoding="utf-8"
            )
    except FileExistsError:
        raise Failure(f"{folder} exists already; choose another name, or remove it", USAGE) from None
    except OSError as error:
        raise Failure(f"{error.filename}: cannot be written: {error.strerror}") from None
    print(f"wrote {folder}; now try it:\n\n    cd {folder}\n{_commands(folder)}")
    return OK


def _check(name: str, kind: str) -> None:
    from plugins.registry import Registry

    if not NAME.fullmatch(name):
        raise Failure(
            f"{name!r} is not a valid name for a plugin; use a-z, 0-9 and -, such as weather-api", USAGE
        )
    if name in Registry.installed().names(kind):
        raise Failure(f"there is a plugin {name!r} already; choose another name", USAGE)


def _files(role: str) -> dict[str, str]:
    """The files of the package. `plugins.starter` and `starter` in them stand for the new names."""
    import plugins.starter

    start = Path(plugins.starter.__file__).parent
    found = {}
    for name in SHARED:
        text = (start / name).read_text(encoding="utf-8")
        for word, other in WORDS.items() if role == "sink" else ():
            text = text.replace(word, other)
        found[f"plugins.starter/{name}" if name == "__init__.py" else name] = text
    found["task.toml"] = (start / f"{role}.toml").read_text(encoding="utf-8")
    found[f"plugins.starter/{role}.py"] = (start / f"{role}.py").read_text(encoding="utf-8")
    found[f"tests/test_{role}.py"] = (start / "tests" / f"test_{role}.py").read_text(encoding="utf-8")
    return found


def _commands(folder: Path) -> str:
    """The commands in its README, which are the indented lines."""
    lines = (folder / "README.md").read_text(encoding="utf-8").splitlines()
    return "\n".join(line for line in lines if line.startswith("    "))
