"""The errors of a copy. A node speaks of tasks, roots and secrets; these texts speak of the command's arguments."""

import re
import shlex
from collections.abc import Callable, Sequence

from collect_node.schema.tasks import ProblemItem
from node.cli.copy.files import shorten_paths
from node.cli.failures import FAILED, CommandError, format_json, sanitize_text

JSON_REMEDY = """write it as JSON, such as --set 'transform=[{"plugin": "fields", "drop": ["note"]}]'"""
_EXPECTS_JSON = re.compile(r"[Ee]xpected `?(array|object|a table)\b.*, got (`?str`?|a string)$")
_ARGUMENTS = {
    "/source/url": "source", "/source/path": "source", "/sink/url": "sink", "/sink/path": "sink",
    "/source/table": "--table", "/source/query": "--query", "/sink/key": "--key", "/sink/table": "--sink-table",
    "/mode": "--incremental", "/incremental": "--incremental", "/incremental/field": "--incremental",
    "/source/temporary_slot": "--follow",
}  # fmt: skip
_REWRITES = [
    (r"^(shard|stream) \S+: (?=source|sink)", ""),
    (r"\b(source|sink) (?!reads:)[a-z-]+: ", r"\1: "),
    (r"\. To [^.`]*, run `collect [^`]*--accept-sink`", ""),
    (r"run `collect [^`]*--full-refresh[^`]*`", "repeat the command with --full-refresh"),
    (r"`collect [^`]*--full-refresh[^`]*`", "--full-refresh"),
    (r"run `collect [^`]*(--accept-new|--reload)`", r"repeat the command with \1"),
    (r"run `collect run [^`]*` to hash", "repeat the copy to hash"),
    (r"`collect (task )?retry[^`]*`", "the same command"),
    (r"; the root is .* of the node that you submit to", ""),
    (r"there is no such file in the root '\w+'", "there is no such file"),
    (r"this node cannot write to (.*) in the root '\w+'", r"you have no permission to write to /\1"),
    (r", or give the node's user write access", ""),
    (r"[;,] (or )?[^;]*(node\.toml|collect secrets)[^;]*", ""),
    (r" (in|below) (the |a )?root( '\w+')?", ""),
    (r"submit the task again", "repeat the command"),
    (r"\b(of|on) (the|this) node\b", r"\1 this host"),
]  # fmt: skip
_ARGUMENT_REWRITES: list[tuple[str, str | Callable[[re.Match[str]], str]]] = [
    (r"to the connection \(--tls-ca\)", "as ?sslrootcert=FILE in a database URL, or to a connection as --tls-ca"),
    (r"\(--tls-cert and --tls-key\)", "(?sslcert=FILE&sslkey=FILE in a database URL, or `collect connections add`)"),
    (r"access_key and \S+ in the table s3", "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY or ~/.aws/credentials"),
    (r"the key, SAS token or connection string in the table azure", "AZURE_STORAGE_KEY or the other credential"),
    (r"set account in the table azure", "set AZURE_STORAGE_ACCOUNT or AZURE_STORAGE_CONNECTION_STRING"),
    (r"service_account_key in the table gcs", "GOOGLE_APPLICATION_CREDENTIALS"),
    (r"set the new host_key in the table sftp", "update ~/.ssh/known_hosts or SSH_HOST_KEY"),
    (r"set expect\.records = (\d+)", r"add --set expect.records=\1"),
    (r'set expect\.dismiss = "([\w-]+)"', r"add --set expect.dismiss=\1"),
    (r"(\b(source|sink)\b.*)set allow_hidden_rows = true", r"\1add --set \2.allow_hidden_rows=true"),
    (r"set exclude = (\[.*\]) in the source", lambda match: f"add --set {shlex.quote(f'source.exclude={match[1]}')}"),
    (r"(/([^/]+)/data\.\w+' was written by .* hidden folder) \.data\.\w+", r"\1 \2"),
    (r"set the option min_age = 0", "add --set source.min_age=0"),
    (r"set the region in the table s3", "set AWS_REGION"),
    (
        r"check the credentials of the task|if it wants a token, set the option headers",
        "put the user and the password into the URL or ~/.netrc, or a token into `collect connections add`",
    ),
    (r"^--set (\S+): is missing; add \w+$", r"\1 is missing; add --set \1=VALUE"),
    (r"((?:allows only|Supported are).*); allowed: .*", r"\1"),
    (r'the task asks for it with tls = "\w+", or in its URL', "turn on TLS on the server, or change the URL's sslmode"),
    (r'set tls = "on" and remove the parameters of the URL', "set sslmode=require in the URL"),
    (r'set tls = "on"', "set sslmode=require in the URL"),
    (r"\b(check|in) url\b", r"\1 the URL"),
    (r"; check the user in the URL and the secret that `password` names", ""),
    (r"(the schema 'public' has no tables)$", r"\1; leave out --schema to copy all schemas"),
    (r'read one schema, such as schema = "public", and write', "read one schema with --schema, and write"),
    (r"has no stream ('.*'), which \[streams\] names", r"has no table \1"),
    (r"no stream has the field ('.*'); correct it in \[incremental\]", r"--incremental: no table has \1"),
    (r"leave out key, or take a sink that can upsert, such as sqlite", "leave out --key, or copy into a database"),
    (r"\bremove temporary_slot$", "add --keep-slot"),
    (r"\bset key\b( in \[sink\])?", "set --key"),
    (r'add key = \["..."\]', "add --key"),
]  # fmt: skip


class CopyFailed(CommandError):
    """`reason`: the `code` of `CopyFailure`."""

    def __init__(self, text: str, reason: str, code: int = FAILED) -> None:
        super().__init__(text, code)
        self.reason = reason


def translate_message(text: str, *, has_file: bool = False) -> str:
    """Rewrite a message of the node or of a plugin. `has_file`: the user has written a task file."""
    for pattern, replacement in (*_REWRITES, *(() if has_file else _ARGUMENT_REWRITES)):
        text = re.sub(pattern, replacement, text)
    return sanitize_text(shorten_paths(text))


def translate_null_remedy(text: str) -> str:
    """Name the argument for the markers of null. The rest of the text has names of columns, which must stay."""
    pattern = r"set null = (\[.*\]) in the source"
    return re.sub(pattern, lambda match: f"add --set {shlex.quote(f'source.null={match[1]}')}", text)


def translate_table_refresh(text: str) -> str:
    """Rewrite the command that loads one table again. `translate_message` would make it a refresh of all tables."""
    return re.sub(r"run `collect [^`]*(--full-refresh --stream [^`]*)`", r"repeat the command with \1", text)


def format_problems(items: Sequence[ProblemItem], file: str) -> str:
    """Describe the errors of a task, one on each line."""
    lines = []
    for item in items:
        key = item.pointer[1:].replace("/", ".")
        label = f"{file}: {key}" if file else _ARGUMENTS.get(item.pointer, f"--set {key}")
        if not file and (match := re.fullmatch(r"/transform/0/(where|compute)/?(.*)", item.pointer)):
            label = f"--{match[1]} {match[2]}".strip()
        shown = item.value if isinstance(item.value, str) else format_json(item.value)
        parts = [f"{label}{'' if item.value in (None, '***') else f' {shown}'}: {item.message}"]
        if not file and _EXPECTS_JSON.match(item.message):
            parts.append(JSON_REMEDY)
        elif item.allowed not in (None, []):
            values = item.allowed if isinstance(item.allowed, list) else [item.allowed]
            parts.append(f"allowed: {', '.join(str(value) for value in values if 'root' not in str(value))}")
        lines.append(translate_message("; ".join(filter(None, [*parts, item.remedy])), has_file=bool(file)))
    return "\n".join(lines)
