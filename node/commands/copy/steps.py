"""The `[[steps]]` of a task file in `collect copy`, where they run with the rights of the caller."""

import shutil
from typing import Any

from msgspec.structs import replace

from node.commands.terminal.failures import UsageError
from node.config.config import ExecConfig

STEP_FAILED = "step"
"""The code of the error after which the next call runs the steps again."""


def allow_step_programs(config: ExecConfig, table: dict[str, Any]) -> ExecConfig:
    """Add the programs of the steps that `node.toml` does not name. Raises UsageError if one is not on the PATH."""
    programs = dict(config.programs)
    steps = table.get("steps")
    if isinstance(steps, list):  # the task has not been checked yet
        for step in steps:
            name = step.get("program") if isinstance(step, dict) else None
            if isinstance(name, str) and name not in programs:
                if (file := shutil.which(name)) is None:
                    raise UsageError(f"the program {name!r} of a step was not found; install it, or give its path")
                programs[name] = (file,)
    return replace(config, programs=programs)
