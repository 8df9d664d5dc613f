"""The programs that `[exec]` allows on this node, and where their environments are."""

import shutil
from pathlib import Path

from collect_node.plugin.context import Program
from node.config.config import Config
from plugins.bridges.process import search_path


def environments(config: Config) -> Path:
    """The folder in which `collect connectors install` makes an environment for each name."""
    return config.node.data_dir / "connectors"


def programs_of(config: Config) -> dict[str, Program]:
    return {
        name: Program(command, str(environments(config) / name / "bin"))
        for name, command in config.exec.programs.items()
    }


def executables(config: Config) -> dict[str, str]:
    """Name -> file, for the allowed programs that are installed."""
    return {
        name: file
        for name, program in programs_of(config).items()
        if (file := shutil.which(program.command[0], path=search_path(program)))
    }
