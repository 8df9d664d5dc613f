"""`collect completion`: sets up tab completion of commands, options and the names of tasks."""

import os
import shlex
from pathlib import Path
from typing import Literal

from node.commands.cli.session import Flag
from node.commands.terminal.failures import CommandError, UsageError

ENDINGS = {
    "bash": "complete -o default -F _collect collect\n",
    "zsh": """\
(( $+functions[compdef] )) || { autoload -Uz compinit && compinit }
_collect_or_files() {
  local insert=$compstate[insert]
  _cyclopts_collect "$@"
  (( compstate[nmatches] )) || { compstate[insert]=$insert; _files }
}
compdef _collect_or_files collect
""",
    "fish": "",
}
"""Added to the script of cyclopts, so that the shell can `source` it, and offers files if nothing else matches."""


def set_up_completion(shell: Literal["bash", "zsh", "fish"] | None = None, /, *, install: Flag = False) -> None:
    """Set up tab completion of commands, options and task names for bash, zsh or fish.

    Without --install, the command prints a script for the shell's `source`. Run it again after an upgrade. For example:

        collect completion zsh --install
        collect completion bash > collect.bash

    Args:
        shell: By default, the shell in the environment variable SHELL.
        install: Save the script where the shell finds it. For bash and zsh, this adds a line to ~/.bashrc or ~/.zshrc.
    """
    from node.commands.cli.app import build_app

    name = shell or Path(os.environ.get("SHELL", "")).name
    if name not in ENDINGS:
        raise UsageError("name your shell, which must be bash, zsh or fish: collect completion bash --install")
    script = f"{build_app([]).generate_completion(shell=name)}\n{ENDINGS[name]}"  # type: ignore[arg-type]  # checked
    if not install:
        print(script)
        return
    try:
        print(f"{_install_script(name, script)}; completion works in the next shell that you start")
    except OSError as error:
        raise CommandError(f"the completion cannot be installed: {error}") from None


def _install_script(shell: str, script: str) -> str:
    """Save the script, make the shell load it, and say what was written."""
    config = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    path = config / ("fish/completions/collect.fish" if shell == "fish" else f"collect/completion.{shell}")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(script, encoding="utf-8")
    if shell == "fish":
        return f"wrote {path}"
    startup = Path((shell == "zsh" and os.environ.get("ZDOTDIR")) or Path.home(), f".{shell}rc")
    line = os.fsencode("\nif [ -f {0} ]; then . {0}; fi\n".format(shlex.quote(str(path))))
    with startup.open("a+b") as file:
        file.seek(0)
        if line.strip() not in file.read():
            file.write(line)
    return f"wrote {path}, which {startup} loads"
