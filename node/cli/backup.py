"""The commands for the backup: create its key, check its status, and test it."""

import os
from pathlib import Path

from collect_node.schema.backup import BackupStatus, DrillResult
from node.cli.failures import FAILED, OK, USAGE, Failure
from node.cli.output import emit
from node.cli.session import DEFAULT, Endpoint, Output, call


def key(file: Path, /) -> int:
    """Make the keys of a backup. The private key goes into a file, and the public key is printed for node.toml.

    For example:

        collect backup key backup.key

    Args:
        file: The file for the private key. It must not exist.
    """
    from node.backup.objects import new_keys

    keys = new_keys()
    try:
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as opened:
            opened.write(f"# public key: {keys.recipient}\n{keys.identity}\n")
    except OSError as error:
        raise Failure(f"{file} cannot be created: {error.strerror}; choose another name", USAGE) from None
    print(f"# Keep {file} away from the nodes. Without it nobody can read the backup.")
    print("# Add these lines to node.toml on every node, with your folder or s3://bucket/folder:")
    print(f'[backup]\nurl = "/mnt/backup"\nrecipients = ["{keys.recipient}"]')
    return OK


def status(*, output: Output = "table", endpoint: Endpoint = DEFAULT) -> int:
    """Show how many seconds the backup of each node is behind, and how its last drill ended.

    For example:

        collect backup status
    """
    return _ask("GET", "/v1/backup", output, endpoint)


def drill(*, output: Output = "table", endpoint: Endpoint = DEFAULT) -> int:
    """Have each node read some tasks from the backup, and compare them with its own. Nodes also do it every week.

    For example:

        collect backup drill
    """
    return _ask("POST", "/v1/backup/drill", output, endpoint)


def _ask(method: str, path: str, output: Output, endpoint: Endpoint) -> int:
    found = call(endpoint, lambda client: client.request(method, path, list[BackupStatus]))
    rows = [
        {
            "node": one.node,
            "url": one.url,
            "lag_s": one.lag_s,
            "drill": one.url and _said(one.drill),
            "error": one.error,
        }
        for one in found
    ]
    emit(found, rows, output)
    return FAILED if any(one.error or (one.drill and one.drill.problems) for one in found) else OK


def _said(drill: DrillResult | None) -> str:
    if drill is None:
        return "not proven yet"
    if drill.problems:
        return f"failed at {drill.at}: {'; '.join(drill.problems)}"
    return f"passed at {drill.at}, {drill.facts:,} facts compared"
