"""Recognises the folders that a copy has written, so that another copy can read them back."""

import contextlib
import json
import os
import shlex
from pathlib import Path

from node.commands.copy.files import detect_lake_format
from node.commands.terminal.failures import UsageError
from node.spec import addresses
from plugins.files.outputs import MANIFEST_FILE, is_table_of_targets
from plugins.files.stores.schemes import STORE_OPTIONS
from plugins.shared.tables.names import decode_folder_name

PART_FORMATS = ("parquet", "csv", "jsonl")


def _to_path(address: str) -> Path:
    return Path(os.path.expanduser(address))  # noqa: PTH111 -- never raises


def is_local_folder(address: str) -> bool:
    return bool(address) and not addresses.get_scheme(address) and os.path.isdir(_to_path(address))  # noqa: PTH112 -- never raises


def locate_manifest(address: str, file_format: str) -> tuple[str, str]:
    """Return the path and the format with which to read a source that may be the folder of one copied table.

    Such a folder is read through its manifest, which lists the published files. A copy with `--targets` has a manifest
    in the subfolder of each target. Any other address is returned unchanged. `file_format`: "" if none was given.
    Raises UsageError if the files have another format.
    """
    manifest = f"{address.rstrip('/')}/{MANIFEST_FILE}"
    # A remote folder is not inspected here, so the user must name its format: `s3://b/orders/ --source-format csv`.
    if addresses.get_scheme(address) in STORE_OPTIONS and address.endswith("/") and file_format in PART_FORMATS:
        return manifest, file_format

    pattern = _find_manifests(_to_path(address)) if is_local_folder(address) else ""
    if not pattern:
        return address, file_format

    # This is "" if no manifest lists a file, as for an empty table.
    actual = next(filter(None, map(_detect_part_format, _to_path(address).glob(pattern))), "")
    if actual and file_format not in ("", actual):
        raise UsageError(f"source: {address} has files of the format {actual}; leave out --source-format")
    return f"{address.rstrip('/')}/{pattern}", actual or file_format or PART_FORMATS[0]


def _find_manifests(folder: Path) -> str:
    """Return the pattern of the manifests within the folder of one table; "" for any other folder."""
    if (folder / MANIFEST_FILE).is_file():
        return MANIFEST_FILE
    return f"*/{MANIFEST_FILE}" if is_table_of_targets(folder) else ""


def _detect_part_format(manifest: Path) -> str:
    """Return the format of a manifest's files. It is "" if it lists none or is damaged, which the source reports."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        for part in json.loads(manifest.read_bytes())["parts"]:
            if name := part.get("file"):
                return addresses.SUFFIXES.get(addresses.split_suffix(name)[0], "")
    return ""


def list_table_folders(address: str) -> dict[str, tuple[str, str]]:
    """Map the name of each table in a local folder to its address, and its lake format. That is "" for plain files."""
    if not is_local_folder(address):
        return {}

    tables = {}
    with contextlib.suppress(OSError):
        for folder in sorted(_to_path(address).iterdir()):
            lake_format = detect_lake_format(str(folder))
            if not folder.name.startswith(".") and (lake_format or _find_manifests(folder)):
                tables[decode_folder_name(folder.name)] = f"{address.rstrip('/')}/{folder.name}", lake_format
    return tables


def explain_folder(address: str) -> UsageError:
    """Build the error for a local folder that is not one table. It names an address that works."""
    if tables := list_table_folders(address):
        example, _ = next(iter(tables.values()))
        return UsageError(
            f"source {address}: here it must be one table; name its folder, such as {shlex.quote(example)}"
        )
    for file in _to_path(address).rglob("[!._]*"):
        suffix, compression = addresses.split_suffix(file.name)
        if addresses.SUFFIXES.get(suffix) not in (None, *addresses.DATABASE_FILES):
            depth = "" if file.parent == _to_path(address) else "**/"
            pattern = shlex.quote(f"{address.rstrip('/')}/{depth}*{file.name[-len(suffix + compression) :]}")
            return UsageError(f"source {address}: it is a folder; name its files with a wildcard, such as {pattern}")
    return UsageError(f"source {address}: the folder has no table that a copy has published, and no known file")
