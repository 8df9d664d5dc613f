"""A copy's errors. A node speaks of tasks, roots and secrets; these wordings speak of the command's arguments."""

import re
from collections.abc import Sequence

from collect_node._plugin.faults import Fault
from collect_node._plugin.options import ADD_OPTION
from collect_node.schema.tasks import ProblemItem
from node.commands.copy.files import shorten_paths
from node.commands.terminal.failures import FAILED, CommandError, format_json, sanitize_text

JSON_REMEDY = """write it as JSON, such as --set 'transform=[{"plugin": "fields", "drop": ["note"]}]'"""
HAS_FULL_COPY = "has-full-copy"
"""The reason with which a job that is incremental only by default leaves its destination to a full one."""
_ARGUMENTS = {
    "/source/url": "source", "/source/path": "source", "/sink/url": "sink", "/sink/path": "sink",
    "/source/table": "--table", "/source/query": "--query", "/sink/key": "--key", "/sink/table": "--sink-table",
    "/mode": "--incremental", "/incremental": "--incremental", "/incremental/field": "--incremental",
    "/source/temporary_slot": "--follow", "/sink/mode": "--write-mode", "/sink/replace_by": "--replace-by",
    "/targets/source/url": "--targets", "/targets/source/path": "--targets", "/targets/source": "--targets",
    "/source": "source", "/limit": "--limit",
}  # fmt: skip
COMMAND_WORDING = {
    "rerun": "repeat the command with{option}",
    "run": "repeat the copy",
    "command": "collect copy ...{option}",
    "accept-sink": "",
    "new-run": "with the same command",
    "retry": "the same command",
    "resubmit": "repeat the command",
    "apply": "repeat `collect copy`",
    "apply-and-retry": "repeat the command",
    "reset-state": "--full-refresh",
    "own-table": "run once with --full-refresh, which also deletes the rows of other jobs",
    "shared-table": "find them with `collect diff` and delete them yourself, give the copy a table of its own",
    "use-crawl": "to collect fields of web pages, add --source-format crawl",
    "new-secret": "put it into the environment variable NAME",
    "bind-secret": "name them in the environment variable COLLECT_SECRET_{name}__HOSTS, such as *.example.org",
    "step": "{side}",
    "node": "this host",
    "node-only": "",
    "no-file": "there is no such file",
    "unwritable": "you have no permission to write to /{path}",
}
"""For any copy, also one of a task file."""
STREAM_WORDING = {"full-refresh": "repeat the command with{option}{stream}"}
"""For a copy that can load a single table again."""
ARGUMENT_WORDING = COMMAND_WORDING | {
    "set": "add --set {setting}",
    "write-mode": "add --write-mode",
    "set-key": "set --key",
    "name-key": "add --key {key}",
    "state-append": "add --write-mode append",
    "add-key": "add --key",
    "drop-key": "leave out --key, or copy into a database",
    "keep-slot": "add --keep-slot",
    "other-owner": "another copy",
    "other-table": "choose another --sink-table. To merge several sources there, list them in one file for --targets, "
    "with a row for each table",
    "choose-sheet": "choose one with --table",
    "read-as-csv": "add --source-format csv",
    "choose-sink": "write {plugin}: before the path",
    "one-schema": "read one schema with --schema",
    "all-schemas": "; leave out --schema to copy all schemas",
    "no-stream": "has no table {name!r}",
    "no-cursor": "--incremental: no table has {name!r}",
    "url": "the URL",
    "tls-ca": "as ?sslrootcert=FILE in a database URL, or to a connection as --tls-ca",
    "tls-cert": "?sslcert=FILE&sslkey=FILE in a database URL, or `collect connections add`",
    "tls-on": "set sslmode=require in the URL",
    "tls-off": "set sslmode=disable in the URL",
    "tls-required": "turn on TLS on the server, or change the URL's sslmode",
    "http-login": 'put the user and the password into the URL or ~/.netrc, or add -H "Authorization: Bearer $TOKEN"',
    "s3-keys": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY or ~/.aws/credentials",
    "s3-region": "set AWS_REGION",
    "azure-key": "AZURE_STORAGE_KEY or the other credential",
    "azure-account": "set AZURE_STORAGE_ACCOUNT or AZURE_STORAGE_CONNECTION_STRING",
    "gcs-key": "GOOGLE_APPLICATION_CREDENTIALS",
    "sftp-host-key": "update ~/.ssh/known_hosts or SSH_HOST_KEY",
}
"""For a copy whose source and sink are arguments."""
PYTHON_WORDING = {"write-mode": "set write_mode= to"}
"""For a copy of the data of a Python program."""


class CopyFailed(CommandError):
    """The error that ends a copy. `reason`: the `code` of `CopyFailure`."""

    def __init__(self, text: str, reason: str, code: int = FAILED, *, fault: Fault | None = None) -> None:
        super().__init__(text, code)
        self.reason = reason
        self.fault = fault


def format_message(text: str) -> str:
    """Prepare a message for the terminal, with its paths as the user would type them."""
    return sanitize_text(shorten_paths(text))


def format_problems(items: Sequence[ProblemItem], file: str) -> str:
    """Describe the errors of a task, one on each line, by the key or the argument that the user has written.

    `file`: the name of the task file; "" if the task was built from the arguments of the command.
    """
    lines = []
    for item in items:
        key = item.pointer[1:].replace("/", ".")
        label = f"{file}: {key}" if file else _ARGUMENTS.get(item.pointer, f"--set {key}")
        # `--where` and `--compute NAME=EXPRESSION` become options of the first transform.
        expression = None if file else re.fullmatch(r"/transform/0/(where|compute)/?(.*)", item.pointer)
        if expression:
            label = f"--{expression[1]} {expression[2]}".strip()

        shown = item.value if isinstance(item.value, str) else format_json(item.value)
        # A remedy that only says "add NAME" is put in terms of `--set`. One that gives examples is kept.
        has_plain_remedy = item.remedy == ADD_OPTION.format(name=key.rpartition(".")[2])
        if item.code == "missing" and label == f"--set {key}" and has_plain_remedy:
            lines.append(f"{key} is missing; add --set {key}=VALUE")
            continue

        # "***" stands for a hidden credential. A text in place of a table, such as `auth`, may contain one too.
        if item.value not in (None, "***") and item.code != "structure":
            label += f" {shown}"
        parts = [f"{label}: {item.message}"]
        if not file and item.code == "structure":  # a table or a list was expected, which --set takes as JSON
            parts.append(JSON_REMEDY)
        elif item.allowed not in (None, []):
            values = item.allowed if isinstance(item.allowed, list) else [item.allowed]
            parts.append(f"allowed: {', '.join(map(str, values))}")
        lines.append(format_message("; ".join(filter(None, [*parts, item.remedy]))))
    return "\n".join(lines)
