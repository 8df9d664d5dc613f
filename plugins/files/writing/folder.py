"""Changes the publish log of a folder, and makes the folder show it. See `log` for the protocol.

A version is applied in this order: give new files their visible names, write the single output file and the manifest,
and remove what is obsolete. So outside a publish the folder shows exactly the published parts. During a publish it
shows both the old and the new ones.
"""

import contextlib
import io
import re
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any

from msgspec.structs import replace

from collect_node.plugin import CollectError
from plugins.files.stores.inputs import COMPRESSORS
from plugins.files.stores.store import FileStore, NewFile, rename_file
from plugins.files.writing.commits import COMMITS_FOLDER, TEMP_FOLDER, get_run_folder, list_run_folders, to_file_name
from plugins.files.writing.log import (
    PageLost,
    PublishLog,
    get_version_path,
    is_current_version,
    list_versions,
    read_log,
    write_log,
)
from plugins.files.writing.manifest import MANIFEST_FILE, encode_manifest, write_pages
from plugins.files.writing.merging import JoinParts

_VERSION_TEMP = re.compile(r"\.@(?P<sequence>\d+)\.\w+\.tmp")
_SHARD_TEMP = re.compile(r"\.(?P<run>[^~]+)~(?P<shard>[^~]+)~.*\.tmp")

LogChange = Callable[[PublishLog], bool]
"""Changes the next version of the log, and returns whether it did. It is repeated until it finds nothing to do, or
its version is the current one.
"""


@dataclass(kw_only=True)
class OutputFolder:
    """The folder of a sink, and the functions of its format.

    `single_file`: the name of the one output file in `parent_store`; "" if the folder is the result.
    `join_parts` writes a part from other parts, and `join_single_file` writes that file.
    """

    store: FileStore
    parent_store: FileStore
    single_file: str
    task: str
    join_parts: JoinParts
    join_single_file: JoinParts
    unify_columns: Callable[[list[list[str]]], list[str]]
    _doubts_single_file: bool = False
    """This node may have replaced the single file with that of an older version."""

    def update_log(self, change: LogChange, *, publishes: bool = False) -> None:
        """Apply a change. Unless it `publishes` a run, a single file that was taken away does not come back."""
        while True:
            log = read_log(self.store)
            sequence = log.sequence
            try:
                if self._try_update(log, change, publishes=publishes):
                    return
            except (FileNotFoundError, CollectError):
                if is_current_version(self.store, sequence):  # otherwise another node has moved the files
                    raise

    def discard_chains(self, run: str) -> None:
        """Remove the commit chains of a run, and their hidden parts.

        A version of the log does that, so a node that is publishing the run starts again and notices the loss.
        """
        folder = get_run_folder(run)

        def mark_obsolete(log: PublishLog) -> bool:
            log.obsolete_folders.append(folder)
            return True

        if folder in list_run_folders(self.store):
            self.update_log(mark_obsolete)
            # The work of the last version may be repeated. That would hit a restored task, which uses the folder again.
            self.update_log(lambda _: True)

    def _try_update(self, current: PublishLog, change: LogChange, *, publishes: bool) -> bool:
        """Make one attempt at a change. Returns False if another node got in between, so that it must be repeated."""
        store = self.store
        # The work of a version ends with removing the older ones. The first version has none to tell by.
        is_unfinished = current.sequence == 1 or len(list_versions(store)) > 1
        if is_unfinished and not self._apply_version(current, write_outputs=not self.single_file):
            return False

        log = replace(current, sequence=current.sequence + 1, renames={}, obsolete_files=[], obsolete_folders=[])
        log.runs = [replace(run, shards=dict(run.shards), parts=list(run.parts)) for run in current.runs]
        outputs: dict[str, str] = {}
        try:
            try:
                if not change(log):
                    # There is nothing to change, but the outputs of the current version may be missing. Sequence 0
                    # means that the folder has no log yet.
                    return not current.sequence or self._apply_version(current, restore=publishes)
                self._remove_superseded_runs(log)
                self._plan_renames(log)
                # Move the older runs out of the log into pages. That includes those that the change has loaded.
                if current.archive or publishes:
                    write_pages(store, log)
                # Write the outputs before the log, to reserve their disk space. If the disk were full later, this run
                # would fail and yet be published, and the next one would collect the same records again.
                self._prepare_outputs(log, outputs, restore=publishes)
            except BaseException:
                self._discard_version(log)
                raise
            return write_log(store, log) and self._apply_version(log, outputs)
        finally:
            store.remove_files([outputs.get(MANIFEST_FILE, "")])
            self.parent_store.remove_files([outputs.get(self.single_file, "")])

    def _discard_version(self, log: PublishLog) -> None:
        """Remove the files that were written for a version, before it was created."""
        names = [*log.renames.values(), *(part.temp for run in log.runs for part in run.parts)]
        with contextlib.suppress(OSError, CollectError):  # report the first error, not this one
            self.store.remove_files([name for name in names if f"/.@{log.sequence}." in name])

    def _remove_superseded_runs(self, log: PublishLog) -> None:
        result = log.select_result()
        try:
            log.load_pages(self.store, lambda old: result.is_superseded(old.generation, old.base or old.newest))
        except PageLost:
            log.archive = None
            log.next_check = ""
        for run in log.runs:
            if result.is_superseded(run.generation, run.run):
                log.discard_parts(run.parts)
        log.runs = [run for run in log.runs if not result.is_superseded(run.generation, run.run)]

    def _plan_renames(self, log: PublishLog) -> None:
        for run in log.list_visible_runs():
            log.renames.update((part.file, part.temp) for part in run.parts if part.temp)
            run.parts = [replace(part, temp="") if part.temp else part for part in run.parts]
        log.obsolete_files = list(dict.fromkeys(log.obsolete_files))

    def _prepare_outputs(self, log: PublishLog, outputs: dict[str, str], *, restore: bool) -> None:
        """Write the outputs that are out of date under hidden names, and add these to `outputs`."""
        if not log.runs:
            return
        previous = self.store.read_file(MANIFEST_FILE) or b""
        manifest = encode_manifest(self.store, self.task, log, previous)
        is_outdated = previous != manifest
        if is_outdated:
            outputs[MANIFEST_FILE] = self.store.write_new_file(log.make_temp_name(), manifest)
        if not self.single_file:
            return

        if self.parent_store.has_file(self.single_file):
            writes_file = is_outdated or self._doubts_single_file
        else:
            writes_file = restore
        if writes_file:
            outputs[self.single_file] = self._write_joined_file(log)

    def _write_joined_file(self, log: PublishLog) -> str:
        """Join the visible parts into a hidden file next to the single output file. Returns its name."""
        log = replace(log, runs=list(log.runs), obsolete_files=[])
        log.load_pages(self.store, lambda archive: archive.files)
        runs = [run for run in log.list_visible_runs() if run.parts]
        parts = [log.locate_part(self.store, part) or part.file for run in runs for part in run.parts]
        columns = self.unify_columns([run.columns for run in runs])
        name = f".{self.single_file}.{log.sequence}.{secrets.token_hex(8)}.tmp"
        with self.parent_store.create_file(name) as file, _compress_file(file, self.single_file) as packed:
            self.join_single_file(parts, packed, columns)
        return name

    def _apply_version(
        self,
        log: PublishLog,
        outputs: dict[str, str] | None = None,
        *,
        write_outputs: bool = True,
        restore: bool = False,
    ) -> bool:
        """Do the work that a version requires. Returns False if it is no longer the current one."""
        store = self.store
        if not is_current_version(store, log.sequence):  # its number may have been used and removed long ago
            return False

        for name, temp in log.renames.items():
            rename_file(store, temp, name)
        if outputs is None:
            outputs = {}
            if write_outputs:
                self._prepare_outputs(log, outputs, restore=restore)

        self._doubts_single_file |= self.single_file in outputs
        # The manifest comes last, because it tells whether the single file is up to date.
        for target, name in ((self.parent_store, self.single_file), (store, MANIFEST_FILE)):
            if name in outputs and not rename_file(target, outputs.pop(name), name):
                return False  # another node has tidied up

        is_current = self._remove_obsolete_files(log)
        if is_current and write_outputs:
            self._doubts_single_file = False
        return is_current

    def _remove_obsolete_files(self, log: PublishLog) -> bool:
        store = self.store
        store.remove_files(log.obsolete_files)
        for folder in log.obsolete_folders:
            store.remove_folder(folder)
        abandoned = self._list_abandoned_files(log)
        versions = list_versions(store)
        if versions[-1:] != [log.sequence]:  # then our outputs may also have replaced newer ones
            return False

        store.remove_files(abandoned)
        if self.single_file:
            pattern = re.compile(rf"\.{re.escape(self.single_file)}\.(?:(\d+)\.)?[0-9a-f]{{16}}\.tmp")
            matches = filter(None, map(pattern.fullmatch, self.parent_store.list_files()))
            self.parent_store.remove_files([match[0] for match in matches if int(match[1] or 0) <= log.sequence])
        store.remove_files([get_version_path(sequence) for sequence in versions[:-1]])
        return True

    def _list_abandoned_files(self, log: PublishLog) -> list[str]:
        """List the hidden files that can no longer be published, provided that this version is still current."""
        names = [f"{TEMP_FOLDER}/{name}" for name in self.store.list_files(TEMP_FOLDER)]
        opened = set(list_run_folders(self.store) if names else ()) - set(log.obsolete_folders)
        hidden = {part.temp for run in log.runs for part in run.parts}
        # A shard is sealed once the log has it. Its parts that are not in `hidden` are leftovers.
        sealed = {(get_run_folder(run.run), to_file_name(shard)) for run in log.runs for shard in run.shards}

        def is_abandoned(name: str) -> bool:
            if match := _VERSION_TEMP.fullmatch(name):
                return int(match["sequence"]) <= log.sequence
            if match := _SHARD_TEMP.fullmatch(name):
                folder = f"{COMMITS_FOLDER}/{match['run']}"
                return folder not in opened or (folder, match["shard"]) in sealed
            return False

        return [name for name in names if name not in hidden and is_abandoned(name.rpartition("/")[2])]


class _FileWriter(io.RawIOBase):
    """Lets a compressor write to a new file."""

    def __init__(self, file: NewFile) -> None:
        self._file = file

    def write(self, data: Any) -> int:
        self._file.write(block := bytes(data))
        return len(block)


def _compress_file(file: NewFile, name: str) -> contextlib.AbstractContextManager[Any]:
    compress: Any = COMPRESSORS.get(PurePath(name).suffix.lower())
    return compress(_FileWriter(file)) if compress else contextlib.nullcontext(file)
