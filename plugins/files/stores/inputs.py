"""Finds the input files that a path names: plain files, compressed files and members of archives.

An `InputFile` is one stream of records. They are ordered by name. Its `version_id` identifies it in shard keys. For a
compressed file that covers size and checksum too, because record numbers are meaningless after its content changes. A
plain file may grow, so its `version_id` covers the name only.
"""

import bz2
import collections
import contextlib
import difflib
import errno
import fnmatch
import functools
import gzip
import hashlib
import itertools
import lzma
import os
import re
import threading
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import PurePosixPath
from typing import IO, Any, Protocol

import msgspec
from cachetools import FIFOCache

from collect_node._plugin.context import Roots
from collect_node._plugin.options import InvalidOption
from collect_node._plugin.remedies import Phrase
from collect_node._plugin.tree import OpenFolder, OutsideRoot, escape_name, get_fixed_prefix, is_pattern
from collect_node.plugin import CollectError, CollectRequest, Permanent, Retryable
from plugins.files.stores.charset import detect_wide_encoding
from plugins.files.stores.compression import (
    ARCHIVES,
    SUFFIXES,
    Compression,
    Member,
    detect_codec,
    detect_codec_by_content,
)
from plugins.files.stores.zstd import list_zstd_errors, open_zstd_reader, open_zstd_writer

DECOMPRESSORS: dict[Compression, Callable[[IO[bytes]], Any]] = {
    "gzip": gzip.open,
    "bz2": bz2.open,
    "xz": lzma.open,
    "zstd": open_zstd_reader,
}
COMPRESSORS: dict[str, Callable[[IO[bytes]], Any]] = {
    ".gz": lambda file: gzip.GzipFile("", "wb", 6, file),
    ".bz2": lambda file: bz2.BZ2File(file, "wb"),
    ".xz": lambda file: lzma.LZMAFile(file, "wb"),  # noqa: SIM115 -- the caller closes it
    ".zst": open_zstd_writer,
}
"""By the suffix of the file. Closing a compressor leaves its file open."""
_HIDDEN_MEMBER = re.compile(r"^__MACOSX/|(?:^|/)\.(?!\.?/)")
MAGIC_BYTES = 16
"""The first bytes of a file, which show its compression."""
FINGERPRINT_HEAD_BYTES = 4096
"""The first bytes of a plain file, which identify it together with its last bytes."""
TAIL_BYTES = 64 << 10
"""The last bytes of a file without lines, which identify its content. In Parquet they hold the columns' statistics."""
MAX_PARALLEL_REQUESTS = 16
"""The number of remote files that are examined in parallel."""


class StoredFile(msgspec.Struct, frozen=True, kw_only=True):
    """One file of a source. `open`: its bytes; raises OSError.

    `name`: as the task would name it. `label`: the name without the fixed folders of the task's path, for the records.
    `version`: an ETag or the like, if the location reports one. `modified_at`: in seconds since 1970. `inode`: stays
    the same if the file is renamed. `head`: the first bytes, if known. `unsplittable`: it cannot be read in parts.
    `stamp`: the size and the time of the last write, of a file that can be changed in place. `is_remote`: such a file
    is on an SFTP server; its `inode` is a hash of the stamp.
    """

    name: str
    label: str
    size: int
    open: Callable[[], IO[bytes]]
    version: str = ""
    modified_at: float = 0.0
    inode: int = 0
    head: bytes = b""
    unsplittable: bool = False
    stamp: str = ""
    is_remote: bool = False


class NoMatchingFile(Permanent):
    """The error for a pattern that matches no file, although its folder exists."""


class FileLocation(Protocol):
    """Where the files of a source are. The methods raise CollectError."""

    async def prepare_run(self, request: CollectRequest, *, is_shard: bool) -> None:  # noqa: ARG002 -- for URLs
        """Do what may take a long wait, before a thread plans the run or reads a shard. By default nothing."""
        return

    def list_files(self) -> list[StoredFile]:
        """List the files that the source's path names. Raises Permanent if there are none."""

    def find_file(self, name: str) -> StoredFile | None:
        """Find one file by name. Returns None if it no longer exists."""

    def list_names(self, limit: int) -> list[str]:  # noqa: ARG002 -- for remote stores
        """List up to about `limit` files below the fixed folders of the path, to test a connection."""
        return []

    def close(self) -> None:
        """Release what the location holds. By default it holds nothing."""
        return


def build_missing_file_error(path: str, hint: str, *, awaits_files: bool) -> Permanent:
    """Build the error for a path that names no file.

    `awaits_files`: the path is a pattern whose folder exists, so an incremental run has simply nothing to read.
    """
    error_type = NoMatchingFile if awaits_files else Permanent
    return error_type(f"path {path!r}: no such file{hint}", code="source-missing")


def suggest_similar_name(name: str, others: Iterable[str]) -> str:
    """Return the end of a message about a missing file: what the user may have meant."""
    by_lowercase = {other.lower(): other for other in others}
    matches = difflib.get_close_matches(name.lower(), sorted(by_lowercase), n=1, cutoff=0.7)
    return f"; did you mean {by_lowercase[matches[0]]!r}?" if matches else "; check the path"


class LocalFiles(FileLocation):
    """The files of a path below a root."""

    def __init__(self, roots: Roots, path: str) -> None:
        self._path = path
        self._tree, self._pattern = roots.open_tree(path)
        self._root = path.removesuffix(self._pattern)
        self._prefix = get_fixed_prefix(self._pattern)
        self._has_wildcard = is_pattern(self._pattern)
        self._last_folder: tuple[str, OpenFolder] | None = None
        """The path of the folder of the last file, and that folder. It closes when nothing refers to it."""

    def close(self) -> None:
        self._last_folder = None

    def _open_file(self, relative: str) -> IO[bytes]:
        """Open a file as `Tree.open` does. Walking to its folder takes longer than reading a small file."""
        parent, _, name = relative.rpartition("/")
        if self._has_wildcard and name not in ("", ".", ".."):
            with contextlib.suppress(OSError):  # the walk follows a link, or reports the error
                last = self._last_folder
                if last is None or last[0] != parent:
                    last = self._last_folder = parent, self._tree.open_folder(parent)
                return last[1].open(name)
        self._last_folder = None
        return self._tree.open(relative)

    def list_files(self) -> list[StoredFile]:
        return [file for name in self.match_names() if (file := self.find_file(name)) is not None]

    def match_names(self) -> list[str]:
        """List the names of the files without opening them. Raises as `list_files` does."""
        self._last_folder = None
        with translate_read_errors(self._path):
            try:
                names = [self._pattern] if self._is_file(self._pattern) else self._tree.find_files(self._pattern)
            except TimeoutError as error:
                raise Permanent(
                    f"path {self._path!r}: {error.strerror}; name the folders instead of `**`", code="path"
                ) from None
        if not names:
            awaits_files = self._has_wildcard and self._has_folder()
            raise build_missing_file_error(self._path, self._suggest_path(), awaits_files=awaits_files)
        return [f"{self._root}{name}" for name in names]

    def find_file(self, name: str) -> StoredFile | None:
        relative = name.removeprefix(self._root)
        try:
            with self._open_file(relative) as file:
                status = os.fstat(file.fileno())
                head = file.read(MAGIC_BYTES)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise translate_read_error(name, error) from error
        return StoredFile(
            name=name,
            label=relative.removeprefix(self._prefix),
            size=status.st_size,
            open=lambda: self._open_file(relative),
            head=head,
            modified_at=max(status.st_mtime, status.st_ctime),  # a copy may keep the time of the original
            inode=status.st_ino,
            stamp=f"{status.st_size}-{status.st_mtime_ns}",
        )

    def _is_file(self, path: str) -> bool:
        try:
            self._tree.open(path).close()
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.EINVAL):  # missing, or a folder
                return False
            raise
        return True

    def _has_folder(self) -> bool:
        with contextlib.suppress(OSError):
            self._tree.open_folder(self._prefix.rstrip("/"))
            return True
        return False

    def _suggest_path(self) -> str:
        folder, _, name = self._pattern.rpartition("/")
        with contextlib.suppress(OSError):
            names = [entry.name for entry in self._tree.open_folder(folder).list_entries()]
            if name in names:
                return "; for a folder, name its files with a wildcard, or the _manifest.json that a sink has put there"
            return suggest_similar_name(name, names)
        return "; check the path and the root"


class InputFile(msgspec.Struct, frozen=True):
    """One stream of records. `size`: in bytes; for a member of an archive, the uncompressed size.

    `is_plain`: positions are byte offsets. In all other files they are numbers of records. `offset`: where a
    member of a tar archive begins. `archive_id`: identifies the content of that archive, if it is compressed.
    """

    file: StoredFile
    codec: Compression
    size: int
    member: str | None = None
    checksum: int = 0
    is_plain: bool = False
    offset: int = 0
    archive_id: bytes | None = None

    @property
    def name(self) -> str:
        """The name for messages."""
        return escape_name(self._append_member(self.file.name))

    @property
    def label(self) -> str:
        """The name that identifies the file. Records get it through `escape_name`."""
        return self._append_member(self.file.label)

    def _append_member(self, name: str) -> str:
        return name if self.member is None else f"{name}#{self.member}"

    @property
    def id(self) -> str:
        """Identify the file by its label, which stays the same if the folder is reached through another root."""
        return hash_text(self.label)

    @property
    def content_id(self) -> str:
        """Identify the content; "" if unknown. A plain file may grow, so `compute_fingerprint` identifies it."""
        if self.file.unsplittable or (self.is_plain and not self.file.version):
            return ""
        return hash_text(f"{self.file.version}\0{self.size}\0{self.checksum}")

    @property
    def version_id(self) -> str:
        """Identify the file by its name and content."""
        return _hash_version(self._append_member(self.file.name), self.content_id)

    @contextlib.contextmanager
    def open(self) -> Iterator[IO[bytes]]:
        """Open the decompressed bytes. Raises CollectError, also for the read errors within the block."""
        with translate_read_errors(self.name), contextlib.ExitStack() as exit_stack:
            if self.codec == "tar":
                from plugins.files.stores.tar import open_tar_member  # other copies start faster without it

                open_archive = functools.partial(_open_tar, self.file)
                stream = exit_stack.enter_context(
                    open_tar_member(self.archive_id, open_archive, self.offset, self.size)
                )
            else:
                stream = exit_stack.enter_context(self.file.open())
            if self.codec == "zip":
                stream = exit_stack.enter_context(self._open_member(exit_stack.enter_context(_open_zip(stream))))

            codec = self.codec if self.member is None else _split_codec(self.member)[1]
            if codec in DECOMPRESSORS:
                stream = exit_stack.enter_context(DECOMPRESSORS[codec](stream))
            yield stream

    def _open_member(self, archive: zipfile.ZipFile) -> IO[bytes]:
        try:
            return archive.open(self.member or "")
        except KeyError:
            raise build_file_changed_error(self.name, "the archive no longer has this member") from None
        except RuntimeError as error:  # it is encrypted
            raise translate_read_error(self.name, error) from error


def _open_zip(stream: IO[bytes]) -> zipfile.ZipFile:
    """Open an archive. A name that is not marked as UTF-8 is read as code page 437, in which all bytes are valid."""
    try:
        return zipfile.ZipFile(stream)
    except UnicodeDecodeError as error:
        raise zipfile.BadZipFile(
            f"the name {error.object!r} is marked as UTF-8, but is not; unpack the archive"
        ) from None


@contextlib.contextmanager
def _open_tar(file: StoredFile) -> Iterator[IO[bytes]]:
    with file.open() as stream:
        codec = "xz" if file.name.lower().endswith(".lzma") else detect_codec_by_content(stream.read(16))
        stream.seek(0)
        with DECOMPRESSORS.get(codec, contextlib.nullcontext)(stream) as content:
            yield content


def _split_codec(member: str) -> tuple[str, Compression]:
    """Split the name of a member, which may itself be compressed: `a.CSV.gz` gives ("a.csv", "gzip")."""
    stem, dot, suffix = member.lower().rpartition(".")
    codec = SUFFIXES.get(dot + suffix, "none")
    return (stem, codec) if codec in DECOMPRESSORS else (member.lower(), "none")


def _hash_version(name: str, content_id: str) -> str:
    return hash_text(f"{name}\0{content_id}")


def hash_text(text: str) -> str:
    return hashlib.blake2b(text.encode("utf-8", "surrogateescape"), digest_size=5).hexdigest()


class InputOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options that turn a stored file into input files.

    `member`: a pattern for the members of archives. `suffixes`: the suffixes of the source's own format, to choose
    among several members. `encoding`: the text encoding; "" for binary formats. `pins_remote`: any change to a
    file on an SFTP server makes it another file, even growth.
    """

    compression: Compression = "auto"
    member: str = ""
    suffixes: tuple[str, ...] = ()
    encoding: str = "utf-8"
    counts_records: bool = False
    pins_remote: bool = False


def list_inputs(location: FileLocation, options: InputOptions, *, skips_damaged: bool = False) -> list[InputFile]:
    """List the input files by name. Raises Permanent if there are none, or if a compression is unsupported."""

    def inspect(file: StoredFile) -> list[InputFile]:
        try:
            return inspect_file(file, options)
        except CollectError as error:
            if skips_damaged and error.code in ("source-damaged", "source-changed", "source-missing"):
                return []
            raise

    files = location.list_files()
    if len(files) > 1 and (files[0].version or files[0].is_remote):
        with ThreadPoolExecutor(MAX_PARALLEL_REQUESTS) as pool:
            per_file = list(pool.map(inspect, files))
    else:
        per_file = [inspect(file) for file in files]
    return sorted(itertools.chain.from_iterable(per_file), key=_get_reading_order)


def _get_reading_order(input_file: InputFile) -> tuple[str, int]:
    """Order by name. The members of a tar archive keep their order, because going back in it is slow."""
    return input_file.file.name if input_file.codec == "tar" else input_file.name, input_file.offset


def inspect_file(file: StoredFile, options: InputOptions) -> list[InputFile]:
    """Detect the compression of a file, and return its inputs: the chosen members of an archive, or else one."""
    if options.pins_remote and file.is_remote:
        file = msgspec.structs.replace(file, version=file.stamp)

    with translate_read_errors(file.name):
        first = file.head or _read_range(file, 0, MAGIC_BYTES)
        codec = options.compression
        try:
            if codec == "auto":
                codec = detect_codec(file.name, first, is_workbook=".xlsx" in options.suffixes)
        except InvalidOption as error:
            raise Permanent(f"{file.name}: {error.message}; {error.remedy}", code="compression") from None

        if codec in ARCHIVES:
            members, archive_id = list_members(file, codec)
            return [
                InputFile(file, codec, size, name, checksum, offset=offset, archive_id=archive_id)
                for name, size, checksum, offset in _choose_members(members, options, file.name)
            ]

        # In a plain file, positions are byte offsets. That needs lines, random access, and no transcoding.
        plain = codec == "none" and not (
            options.counts_records or file.unsplittable or detect_wide_encoding(options.encoding, first)
        )
        tail = b""
        # Without a version, such as an ETag, the last bytes identify a file. A plain one is exempt: it may grow.
        if not (plain or file.version or file.unsplittable):
            count = TAIL_BYTES if codec == "none" else 64  # compressed files end with a checksum of their content
            tail = _read_range(file, max(file.size - count, 0), count)
    return [InputFile(file, codec, file.size, checksum=zlib.crc32(tail), is_plain=plain)]


def list_members(file: StoredFile, codec: Compression) -> tuple[list[Member], bytes | None]:
    """List the files of an archive, except hidden ones. Also returns the `archive_id` of its input files."""
    archive_id = None
    if codec == "zip":
        with file.open() as stream, _open_zip(stream) as archive:
            entries = [entry for entry in archive.infolist() if not entry.is_dir()]
        members = [Member(entry.filename, entry.file_size, entry.CRC) for entry in entries]
    else:
        from plugins.files.stores.tar import list_tar_members

        with file.open() as stream:
            head = stream.read(4096)
            size = stream.seek(0, os.SEEK_END)
            stream.seek(max(size - 64, 0))
            signature = repr((file.name, size, file.version, file.modified_at, file.inode, head, stream.read(64)))
        key = hashlib.blake2b(signature.encode()).digest()
        members = list_tar_members(key, functools.partial(_open_tar, file))
        archive_id = None if head[257:262] == b"ustar" else key
    return [member for member in members if not _HIDDEN_MEMBER.search(member.name)], archive_id


def _read_range(file: StoredFile, start: int, count: int) -> bytes:
    with file.open() as stream:
        stream.seek(start)
        return stream.read(count)


def _choose_members(members: list[Member], options: InputOptions, name: str) -> list[Member]:
    """Choose the members to read. Raises Permanent if it is not clear which."""
    names = ", ".join(member.name for member in members[:10])
    if options.member:
        pattern = options.member.removeprefix("./")
        chosen = [member for member in members if fnmatch.fnmatchcase(member.name.removeprefix("./"), pattern)]
        if not chosen:
            raise Permanent(f"{name}: no member matches {options.member!r}; it has {names}", code="source-missing")
    else:
        chosen = [member for member in members if _split_codec(member.name)[0].endswith(options.suffixes)]
    if not chosen and len({PurePosixPath(member.name).suffix for member in members}) > 1:
        raise Permanent(
            f"{name}: it is not clear which members are meant; it has {names}; name them in the "
            'option member, for example member = "*.dat"',
            code="members",
        )

    if not chosen:  # all have the same suffix, though it is not that of the format
        chosen = members
    # A negative offset marks a member of a tar archive whose content is not stored as it is.
    if link := next((member.name for member in chosen if member.offset < 0), None):
        raise Permanent(
            f"{name}: {link} is a link, a sparse file or a device; choose the other members in the option member",
            code="members",
        )
    for repeated, count in collections.Counter(member.name for member in chosen).most_common(1):
        if count > 1:
            raise Permanent(f"{name}: {count} members are named {repeated}; give each its own name", code="members")
    return chosen


MAX_CACHED_PATHS = 4
_name_cache = FIFOCache[tuple[str, InputOptions], dict[str, str]](MAX_CACHED_PATHS)
"""A cache for the latest paths with wildcards: `version_id` -> name of the file. Without it each shard would inspect
all files: with ten thousand small files that takes hours.
"""
_name_lock = threading.Lock()


def find_input(location: FileLocation, key: str, options: InputOptions, version_id: str) -> InputFile | None:
    """Find the file with this `version_id`, or None. Raises as `list_inputs` does. `key`: identifies the location."""
    if isinstance(location, LocalFiles) and version_id not in _get_cached_names(key, options):
        # The name alone gives the id of a plain file, so the other files need not be opened.
        _cache_names(key, options, {_hash_version(name, ""): name for name in location.match_names()})

    if (name := _get_cached_names(key, options).get(version_id)) is not None:
        with contextlib.suppress(CollectError):  # the file may be gone; then look at all files
            file = location.find_file(name)
            if file is not None:
                for input_file in inspect_file(file, options):
                    if input_file.version_id == version_id:
                        return input_file

    inputs = list_inputs(location, options, skips_damaged=True)  # other files may be in the middle of an upload
    _cache_names(key, options, {input_file.version_id: input_file.file.name for input_file in inputs})
    return next((input_file for input_file in inputs if input_file.version_id == version_id), None)


def _get_cached_names(key: str, options: InputOptions) -> dict[str, str]:
    with _name_lock:
        return _name_cache.get((key, options), {})


def _cache_names(key: str, options: InputOptions, names: dict[str, str]) -> None:
    with _name_lock:
        _name_cache[key, options] = names


def has_partial_line(input_file: InputFile, end: int | None) -> bool:
    """Check whether a plain file has only an unfinished line after `end`."""
    if end is None or not 0 < input_file.size - end < 1 << 16:
        return False
    with input_file.open() as stream:
        stream.seek(end)
        rest = stream.read(input_file.size - end)
    return b"\n" not in rest and b"\r" not in rest


def compute_fingerprint(input_file: InputFile, end: int) -> str:
    """Identify the content up to `end`: by its version, else by a hash of its first and last bytes."""
    if input_file.file.version:
        return input_file.content_id
    with input_file.open() as stream:
        first = stream.read(min(end, FINGERPRINT_HEAD_BYTES))
        stream.seek(max(end - 512, 0))
        last = stream.read(min(end, 512))
    return hashlib.blake2b(first + last, digest_size=5).hexdigest()


def hash_content(input_file: InputFile) -> str:
    hasher = hashlib.blake2b(digest_size=5)
    with input_file.open() as stream:
        while block := stream.read(1 << 20):
            hasher.update(block)
    return hasher.hexdigest()


def build_file_changed_error(name: str, change: str) -> Permanent:
    return Permanent(f"{name}: {change}; {Phrase('resubmit')}", code="source-changed")


def list_read_errors(*others: type[Exception]) -> tuple[type[Exception], ...]:
    """List what the system and the codecs raise for an unreadable, damaged or encrypted file, and the `others`."""
    return (
        OSError, EOFError, zlib.error, lzma.LZMAError, zipfile.BadZipFile, gzip.BadGzipFile, NotImplementedError,
        *list_zstd_errors(), *others,
    )  # fmt: skip


@contextlib.contextmanager
def translate_read_errors(name: str) -> Iterator[None]:
    try:
        yield
    except list_read_errors() as error:
        raise translate_read_error(name, error) from error


def translate_read_error(name: str, error: BaseException) -> CollectError:
    """Return the CollectError for an error of the system or a codec while reading `name`."""
    if isinstance(error, OutsideRoot):
        return Permanent(
            f"{name}: {error.strerror}; use a path inside it"
            f"{Phrase('node-only', ', or declare the other folder as a root in node.toml')}",
            code="path",
        )
    if isinstance(error, FileNotFoundError):
        return Retryable(f"{name}: the file is gone", code="source-missing")
    if isinstance(error, PermissionError | IsADirectoryError):
        return Permanent(f"{name}: cannot be read ({error.strerror})", code="source-unreadable")
    if isinstance(error, OSError) and error.errno is not None:
        return Retryable(f"{name}: reading failed ({error.strerror})", code="source-unreadable")
    return Permanent(f"{name}: the content is damaged or not in the expected format ({error})", code="source-damaged")
