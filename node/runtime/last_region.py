"""Remembers the region in which a node last ran, so that a forgotten or misspelt `--region` is noticed."""

import contextlib
from pathlib import Path

from node.base.logs import get_logger
from state.storage.durable import replace_file

REGION_FILE = "region"

log = get_logger(__name__)


def record_region(data_dir: Path, region: str) -> None:
    """Store the node's region in its data directory, and warn if it had another one at its previous start."""
    path = data_dir / REGION_FILE
    previous = None
    with contextlib.suppress(OSError, UnicodeDecodeError):  # the file may not exist yet
        previous = path.read_text().strip()
    if previous == region:
        return

    if previous:
        remedy = f"if that is a mistake, restart it with --region {previous}"
        log.warning("this node has moved to another region", region=region, remedy=remedy)
    with contextlib.suppress(OSError):  # the node's health check reports disk problems
        replace_file(path, f"{region}\n".encode())
