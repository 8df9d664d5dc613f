"""Fills the variables of a task file from the environment of the client. A node never does.

The syntax is that of Docker Compose: `${NAME}`, `${NAME:-default}`, and `$${` for a literal `${`. Variables are
replaced in strings after the file was parsed, so a value cannot change its structure.
"""

import re
from collections.abc import Mapping
from typing import Any

from collect_node.client.errors import InvalidInput

_VARIABLE = re.compile(
    r"\$\$\{|\$\{(?P<name>[A-Za-z_][A-Za-z0-9_]*)(?::-(?P<default>[^{}]*))?\}|(?P<malformed>\$\{\s*[A-Za-z_]\w*)"
)
_UNDECODED_BYTE = re.compile(r"[\ud800-\udfff]")


def fill_variables(task: dict[str, Any], environment: Mapping[str, str], label: str) -> dict[str, Any]:
    """Return the task with the variables in its keys and values replaced. An empty variable counts as unset.

    Raises InvalidInput, which begins with `label` and names every variable that cannot be filled in.
    """
    filler = _VariableFiller(environment)
    filled: dict[str, Any] = filler.fill_value(task, ())
    if filler.problems:
        raise InvalidInput("\n".join(f"{label}: {problem}" for problem in dict.fromkeys(filler.problems)))
    return filled


def escape_variables(text: str) -> str:
    """Return the text of a task file in which nothing is taken for a variable."""
    return text.replace("${", "$${")


class _VariableFiller:
    def __init__(self, environment: Mapping[str, str]) -> None:
        self._environment = environment
        self.problems: list[str] = []

    def fill_value(self, value: Any, path: tuple[str, ...]) -> Any:
        if isinstance(value, str):
            return _VARIABLE.sub(lambda match: self._resolve_variable(match, path), value)
        if isinstance(value, list):
            return [self.fill_value(item, path) for item in value]
        if not isinstance(value, dict):
            return value
        table = {}
        for key, item in value.items():
            name = self.fill_value(key, (*path, key))
            if name in table:
                self.problems.append(f"{'.'.join((*path, name))} is there twice once its variables are filled in")
            table[name] = self.fill_value(item, (*path, key))
        return table

    def _resolve_variable(self, match: re.Match[str], path: tuple[str, ...]) -> str:
        name = match["name"]
        default = match["default"]
        place = ".".join(path)
        if match["malformed"]:
            if "command" not in path:  # a shell has more forms, such as ${file%.csv}
                remedy = "write ${NAME} or ${NAME:-default}, or $${ for the text itself"
                self.problems.append(f"{place} has {match[0]}..., which is not a valid variable; {remedy}")
        elif name is None:  # the escape `$${`
            return "${"
        elif _UNDECODED_BYTE.search(self._environment.get(name, "")):
            self.problems.append(f"{place} needs the environment variable {name}, which is not UTF-8; set it again")
        elif default is not None and "command" in path:  # the default would silently replace a variable of a shell
            remedy = f"write ${{{name}}} for a variable of the file, or ${match[0]} for one of the program"
            self.problems.append(f"{place} has {match[0]}, which is ambiguous in a command; {remedy}")
        elif value := self._environment.get(name):
            return value
        elif default is not None:
            return default
        else:
            remedy = f"set it, give it a default as in ${{{name}:-dev}}, or write ${match[0]} for the text itself"
            self.problems.append(f"{place} needs the environment variable {name}, which is unset or empty; {remedy}")
        return match[0]
