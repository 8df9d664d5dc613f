"""`collect export`: writes the published rows of a task to one file."""

import os
from pathlib import Path

from node.cli.failures import OK, USAGE, Failure
from node.cli.session import DEFAULT, Endpoint, Flag, Ref, Tenant, call


def export(
    ref: Ref,
    file: Path,
    /,
    *,
    force: Flag = False,
    tenant: Tenant = None,
    endpoint: Endpoint = DEFAULT,
) -> int:
    """Write the published rows of a task to one file, in the format of its sink.

    For example:

        collect export weather weather.jsonl

    Args:
        file: The file to write. It appears when it is complete.
        force: Replace the file if it exists.
    """
    if file.exists() and not force:
        raise Failure(f"{file} exists; add --force to replace it", USAGE)
    part = file.with_name(f".{file.name}.{os.getpid()}.part")
    try:
        call(endpoint, lambda client: client.export_records(ref, part, tenant=tenant))
        size = part.stat().st_size
        part.replace(file)
    except OSError as error:
        raise Failure(f"{file}: cannot be written: {error.strerror}") from None
    finally:
        part.unlink(missing_ok=True)
    print(f"{file}: {size:,} bytes")
    return OK
