"""Tells which files in a folder or on an SFTP server are still being written. Objects in a bucket appear complete.

Linux tells whether a local file is open for writing. Everywhere else the only evidence is time: a file counts as
complete when it has not changed for a while, and a file that looks cut off must rest for longer. The time is the age of
the file, or how long it was watched, whichever is longer, because the clock of a server may be ahead.
"""

import contextlib
import threading
import time
from collections.abc import Callable
from typing import Literal

import msgspec

from collect_node._plugin.notices import NoticeText, as_note, as_warning
from collect_node._plugin.remedies import SetOption
from collect_node.platform.files import can_detect_writers, is_open_for_writing
from collect_node.plugin import InvalidOption, Retryable
from plugins.files.stores.compression import detect_codec_by_suffix
from plugins.files.stores.inputs import FileLocation, StoredFile, translate_read_errors

TEMP_SUFFIXES = (".part", ".partial", ".filepart", ".crdownload", ".tmp", ".uploading", "._copying_")
"""What browsers, WinSCP, rclone, Hadoop and many scripts add to the name of a file until it is complete."""
CLOSED_SECONDS = 0.5
"""The rest of a local file that no process has open. A script may open it again for each line."""
REST_SECONDS = 3.0
UNTERMINATED_SECONDS = 10.0
CUT_OFF_SECONDS = 600.0
"""The rest of any other file: ordinarily, if it is empty or its last line has no end, and if it looks cut off."""
WATCH_SECONDS = 1.0
MAX_CLOCK_ERROR = 86_400.0
"""The clock of a server may be behind. So its files are always watched briefly, unless they seem a day old."""
MAX_WAIT_SECONDS = 30.0
"""How long a run that needs all files waits for them, besides `min_age`."""
UPLOAD_BLOCK_BYTES = 1024
"""SFTP clients send multiples of this size, so a stalled upload usually ends at one."""
REQUEST_BYTES = (16_384, 261_120)
"""The writes of most clients, and of OpenSSH, are multiples of these. A complete file hardly ever ends at one."""


class UploadRules(msgspec.Struct, frozen=True, kw_only=True):
    """The rules for files that may still be uploading.

    `path`, `min_age`: the options. `has_lines`: the format has one record on each line.

    `need`: "all" files must be complete, "any" one of them, or "none", because a later run reads the others.
    `follows`: the local text files that may be read while they grow.
    `has_shrunk`: tells whether a file is smaller than it was for the result that the run replaces.
    """

    path: str
    min_age: float | None
    has_lines: bool
    need: Literal["all", "any", "none"]
    follows: Literal["all", "closed", "none"]
    has_shrunk: Callable[[StoredFile], bool] | None = None


class CompleteFiles(FileLocation):
    """The files of another location, without those that are still being written. `stop` ends a wait."""

    def __init__(
        self, location: FileLocation, rules: UploadRules, report: Callable[[NoticeText], None], stop: threading.Event
    ) -> None:
        self._location = location
        self._rules = rules
        self._report = report
        self._stop = stop
        self._first_seen: dict[tuple[str, str], float] = {}
        self._writers: dict[str, bool | None] = {}
        """The last answer of `detect_writer` for each file."""

    def find_file(self, name: str) -> StoredFile | None:
        return self._location.find_file(name)

    def list_files(self) -> list[StoredFile]:
        """Wait for files that will soon be complete. Raises Retryable if the needed ones are not."""
        rules = self._rules
        listed, complete, waits = self._wait_for_uploads()
        temporary = [file for file in listed if self._has_temp_name(file)]
        lacks_files = (waits and rules.need == "all") or (not complete and rules.need != "none")
        if lacks_files:
            name, (_, reason) = next(iter(waits.items()), None) or (temporary[0].name, (0, "it has a temporary name"))
            raise Retryable(
                f"{name} seems to be still uploading: {reason}; {_describe_remedy(waits)}", code="uploading"
            )

        if rules.need != "any":
            self._report_skipped(waits, temporary)
        if rules.need == "all":
            self._note_recent_uploads(complete)
        return complete

    def _wait_for_uploads(self) -> tuple[list[StoredFile], list[StoredFile], dict[str, tuple[float, str]]]:
        """List the files until enough are complete, or the time is up.

        Returns all files, the complete ones, and by name the result of `_estimate_wait` for those that are uploading.
        """
        rules = self._rules
        start = None
        limit = REST_SECONDS + 1 if rules.need == "none" else MAX_WAIT_SECONDS + (rules.min_age or 0)
        while True:
            listed = self._location.list_files()
            files = [file for file in listed if not self._has_temp_name(file)]
            waits = {file.name: wait for file in files if (wait := self._estimate_wait(file))[0] > 0}
            complete = [file for file in files if file.name not in waits]

            start = start or time.monotonic()  # after the first listing, which may take longer than the limit
            left = limit - (time.monotonic() - start)
            # If a later run reads the rest, only the files that can be complete in time are worth a wait.
            pending = [seconds for seconds, _ in waits.values() if rules.need != "none" or seconds <= left]
            has_enough = not pending or (complete and rules.need == "any")
            if has_enough or left <= 0 or self._stop.wait(min(*pending, 1.0)):
                return listed, complete, waits

    def _note_recent_uploads(self, files: list[StoredFile]) -> None:
        if recent := [file.name for file in files if self._may_be_stalled(file)]:
            self._report(
                as_note(
                    f"{_name_files(recent[0], len(recent))} less than {CUT_OFF_SECONDS / 60:g} minutes old; if "
                    "uploads can pause, set the option min_age to the longest pause in seconds"
                )
            )

    def _may_be_stalled(self, file: StoredFile) -> bool:
        """Check whether a file that counts as complete may be a paused upload.

        Only a text file is still valid when its end is missing.
        """
        if self._writers.get(file.name) is not None or self._rules.min_age is not None:
            return False
        is_text = self._rules.has_lines and not _is_packed(file.name)
        is_recent = bool(file.stamp) and time.time() - file.modified_at < CUT_OFF_SECONDS
        return is_text and is_recent and may_hide_upload(file)

    def _report_skipped(self, waits: dict[str, tuple[float, str]], temporary: list[StoredFile]) -> None:
        """Name the files that are left out. The user must act only if they may never count as complete."""
        if waits:
            open_files = [name for name in waits if self._writers.get(name)]
            name = (open_files or list(waits))[0]
            text = f"{_name_files(name, len(waits))} left for a later run, because {waits[name][1]}"
            declare = as_warning if open_files else as_note
            self._report(declare(f"{text}; {_describe_remedy(waits)}"))
        if temporary:
            abandoned = [file for file in temporary if time.time() - file.modified_at >= CUT_OFF_SECONDS]
            name = (abandoned or temporary)[0].name
            text = f"{_name_files(name, len(temporary))} not read, because of a temporary name"
            declare = as_warning if abandoned else as_note
            self._report(declare(f"{text}; {_describe_remedy({})}"))

    def _has_temp_name(self, file: StoredFile) -> bool:
        """Check whether the name marks an upload. A path that names such files, such as `*.part`, means them."""
        name = file.name.lower().rpartition("/")[2]
        wanted = self._rules.path.lower().rpartition("/")[2]
        is_temporary = name.endswith(TEMP_SUFFIXES) or name.startswith("~$")
        return bool(file.stamp) and is_temporary and not (wanted.endswith(TEMP_SUFFIXES) or name == wanted)

    def _estimate_wait(self, file: StoredFile) -> tuple[float, str]:
        """Return the seconds until a file may count as complete, and why it does not yet."""
        rules = self._rules
        if not file.stamp or rules.min_age == 0:  # without a stamp, it is an object that appears complete
            return 0, ""

        # A local log may be read while it grows: always, or whenever no program has it open.
        is_text = rules.has_lines and not _is_packed(file.name)
        follows = rules.follows if is_text and not file.is_remote and rules.min_age is None else "none"
        has_writer: bool | None = False
        if follows != "all":
            has_writer = self._writers[file.name] = detect_writer(file)
        if has_writer:
            return 0.25, "a program has it open for writing"
        if follows != "none" and has_writer is False:
            return 0, ""

        # Otherwise the file must rest. If nothing is known about writers, how it ends decides for how long.
        watched = time.monotonic() - self._first_seen.setdefault((file.name, file.stamp), time.monotonic())
        rested = max(time.time() - file.modified_at, watched)
        rest = rules.min_age or (REST_SECONDS if has_writer is None else CLOSED_SECONDS)
        reason = "it has just changed"
        if rules.min_age is None and has_writer is None and rest <= rested < CUT_OFF_SECONDS:
            rest, reason = _judge_end(file, is_text=is_text, is_read_once=rules.need == "all" and file.is_remote)
            # An upload that has paused at the end of a line looks complete. Only the earlier size speaks against that.
            if rules.has_shrunk and rules.has_shrunk(file) and self._may_be_stalled(file):
                rest = CUT_OFF_SECONDS
                reason = f"it is smaller than in the last run, and has changed in the last {rest / 60:g} minutes"
        if file.is_remote and rest <= rested < MAX_CLOCK_ERROR:  # the clock of the server may be behind
            return WATCH_SECONDS - watched, "it has just changed"
        return rest - rested, reason


def _is_packed(name: str) -> bool:
    try:
        return detect_codec_by_suffix(name) is not None
    except InvalidOption:  # reading the file reports that
        return True


def _name_files(first: str, count: int) -> str:
    return f"{first} and {count - 1:,} more files are" if count > 1 else f"{first} is"


def _describe_remedy(waits: dict[str, tuple[float, str]]) -> str:
    if waits:
        return f"if it is complete, or is a log, {SetOption('source.min_age', 0, 'set the option min_age = 0')}"
    return "if it is complete, rename it, or end path with its suffix"


def _judge_end(file: StoredFile, *, is_text: bool, is_read_once: bool) -> tuple[float, str]:
    """Return how long a file must rest, judging by how it ends, and the reason.

    `is_read_once`: a full run reads it over SFTP. No later run would collect the rest, so it must rest for longer.
    """
    if not file.size:
        return UNTERMINATED_SECONDS, "it is new and empty"
    # A complete tar archive is padded to whole blocks, so its size proves nothing.
    ends_with_block = file.size % UPLOAD_BLOCK_BYTES == 0 and not file.name.endswith(".tar")
    cut_off = CUT_OFF_SECONDS, f"it looks cut off, and has changed in the last {CUT_OFF_SECONDS / 60:g} minutes"
    if not is_text:
        return cut_off if ends_with_block else (REST_SECONDS, "")
    if any(file.size % size == 0 for size in REQUEST_BYTES):
        return cut_off

    try:
        with translate_read_errors(file.name), file.open() as stream:
            stream.seek(max(file.size - (1 << 16), 0))
            tail = stream.read(1 << 16).rstrip(b"\0")  # UTF-16 has a zero after the line end
    except Retryable as error:
        if error.code not in ("source-changed", "source-missing"):
            raise
        return CUT_OFF_SECONDS, "it has just changed"

    if tail.endswith((b"\n", b"\r")):
        return (UNTERMINATED_SECONDS if ends_with_block or is_read_once else REST_SECONDS), "it has just changed"
    if ends_with_block or _is_cut_line(tail.splitlines()):
        return cut_off
    return UNTERMINATED_SECONDS, "it has just changed, and its last line has no end"


def _is_cut_line(lines: list[bytes]) -> bool:
    """Check whether the last line is an open JSON object, or has fewer delimiters than all lines before it."""
    *others, last = lines[-20:] or [b""]
    if last.startswith(b"{"):
        return not last.rstrip().endswith(b"}")
    return any(last.count(sign) < min((line.count(sign) for line in others), default=0) for sign in b',;\t|"')


def may_hide_upload(file: StoredFile) -> bool:
    """Check whether a file is on a server or a share that does not tell about writers. Only Linux is expected to."""
    return bool(file.stamp) and (file.is_remote or can_detect_writers()) and detect_writer(file) is None


def detect_writer(file: StoredFile) -> bool | None:
    """Check whether a process has a local file open for writing. Returns None if the system does not tell."""
    if file.is_remote or not file.stamp:
        return None
    with contextlib.suppress(OSError), file.open() as stream:
        return is_open_for_writing(stream.fileno())
    return None
