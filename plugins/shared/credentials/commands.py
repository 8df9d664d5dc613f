"""Runs a command whose output is a secret. Neither its output nor its error output is ever shown."""

import subprocess
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from collect_node._plugin.faults import LOCAL_FAULT
from collect_node.platform.processes import build_child_options, kill_process_group
from collect_node.plugin import Permanent, Retryable
from plugins.shared.credentials.renewal import Issued

COMMAND_TIMEOUT = 60.0
"""Seconds."""
MAX_OUTPUT_BYTES = 1 << 15


class SecretCommand(NamedTuple):
    """A command that prints a secret.

    `label` names the command in errors. Its `words` are not shown, because they may contain a token.
    """

    label: str
    words: Sequence[str]
    environment: Mapping[str, str]

    def read_output(self) -> str:
        """Run the command without a shell or a terminal. Returns its output without the final line break.

        Raises Retryable if it fails, and Permanent if it cannot be started.
        """
        try:
            process: subprocess.Popen[bytes] = subprocess.Popen(  # noqa: S603 -- from node.toml
                self.words,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                **build_child_options(is_detached=True),
            )
        except OSError as error:
            raise Permanent(
                f"{self.label}: "
                f"{self.words[0]} cannot be started ({error.strerror}); install it, or give its full path",
                code="secret-command",
                fault=LOCAL_FAULT,
            ) from None

        with process:
            try:
                output, _ = process.communicate(timeout=COMMAND_TIMEOUT)
            except subprocess.TimeoutExpired:
                kill_process_group(process.pid)
                raise self.build_error(f"has not ended within {COMMAND_TIMEOUT:g} s") from None

        if process.returncode:
            raise self.build_error(f"has failed with the exit status {process.returncode}")
        text = output.decode(errors="replace").rstrip("\r\n")
        if not text or len(output) > MAX_OUTPUT_BYTES or "\0" in text or "\ufffd" in text:
            raise self.build_error(f"must print the secret, as 1 to {MAX_OUTPUT_BYTES:,} bytes of UTF-8 text")
        return text

    def issue_password(self) -> tuple[str, Issued]:
        password = self.read_output()
        return password, Issued((password,))

    def build_error(self, problem: str) -> Retryable:
        return Retryable(
            f"{self.label}: the command {problem}; its output is never shown, so run it yourself as the same user",
            code="secret-command",
        )
