"""Runs a program as one of a task's `[[steps]]`. Only its exit status counts."""

import re
from collections.abc import Iterable, Mapping

from collect_node._plugin.options import MaybeSecret
from collect_node.plugin import InvalidOption, Permanent, Plugin, PluginOptions, Retryable
from plugins.bridges.process import MANIFEST_COMMAND, Invocation, ProgramProcess

MAX_OUTPUT_BYTES = 64 << 10
"""How much of the end of the output is kept."""
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_RESERVED_VARIABLE = re.compile(
    r"(COLLECT_|LD_|DYLD_|PYTHON|PERL|RUBY|BASH_|_?JAVA_).*|PATH|HOME|TMPDIR|ENV|SHELLOPTS|PS4|NODE_OPTIONS|GCONV_PATH"
    r"|AIRBYTE_ENABLE_UNSAFE_CODE"
)
"""Variables that the node sets, or with which a task could make an allowed program load other code."""


class ProgramStepOptions(PluginOptions, kw_only=True):
    """See `StepSpec`."""

    program: str
    args: list[str]
    env: dict[str, MaybeSecret]
    timeout: float

    def __post_init__(self) -> None:
        for name in self.env:
            if not _VARIABLE.fullmatch(name) or _RESERVED_VARIABLE.fullmatch(name):
                raise InvalidOption("env", f"cannot set the variable {name[:64]!r}", remedy="use another name")
        for field, texts in (("args", self.args), ("env", self.env.values())):
            if any("\0" in text for text in texts):
                raise InvalidOption(field, "contains a null character", remedy="remove it")


class ProgramStep(Plugin[ProgramStepOptions]):
    """A step that runs a program. `output`: the end of what the program has printed."""

    def __init__(self) -> None:
        self.output = b""

    @staticmethod
    def list_hosts(options: ProgramStepOptions) -> Iterable[str]:  # noqa: ARG004 -- the contract's
        """A program may connect to any host, so it gets no secret that is bound to hosts."""
        return ()

    async def run_program(self, variables: Mapping[str, str]) -> None:
        """Run the program with these further variables. Raises Retryable if it fails."""
        program = self.context.internal.programs.get(self.options.program)
        if program and program.command[0].endswith(MANIFEST_COMMAND) and not program.allows_components:
            raise Permanent(
                f"as a step, {self.options.program} could run any Python code; see exec.allow_components",
                code="program",
            )
        invocation = Invocation(self.options.args, variables={**self.options.env, **variables}, merges_output=True)
        async with ProgramProcess(self.context, invocation) as process:
            if failure := await process.wait_for_exit(self._keep_output):
                raise Retryable(failure, code="program")

    def _keep_output(self, chunk: bytes) -> None:
        self.output = (self.output + chunk)[-MAX_OUTPUT_BYTES:]
