"""Finds the units that a path names: plain files, compressed files and members of zip archives.

A *unit* is one stream of records. Units are ordered by name. A unit's `mark` identifies it in shard keys. The mark of
a packed unit also covers its size and checksum, because record numbers are meaningless after its content changes. A
plain file may grow, so its mark covers the name only.
"""

import bz2
import contextlib
import difflib
import errno
import fnmatch
import gzip
import hashlib
import itertools
import lzma
import os
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import PurePosixPath
from typing import IO, Protocol, cast

import msgspec

from collect_node.plugin import CollectError, Permanent, Retryable
from collect_node.plugin.context import Roots
from collect_node.plugin.tree import OutsideRoot, get_fixed_prefix
from plugins.files.stores.charset import wide
from plugins.files.stores.compression import Compression, Unsupported, detect_codec

CORRUPT = (EOFError, zlib.error, lzma.LZMAError, zipfile.BadZipFile, gzip.BadGzipFile, NotImplementedError)
"""What the standard library raises for damaged or encrypted content. For bz2 it raises OSError."""


AT_ONCE = 16
"""The number of remote files that are examined in parallel."""


class File(msgspec.Struct, frozen=True, kw_only=True):
    """One file of a source. `open`: its bytes; raises OSError.

    `name`: as the task would name it. `label`: the name without the fixed folders of the task's path, for the records.
    `version`: changes with the content, if the place reports one. `changed`: when it was last written, in seconds since
    1970. `inode`: stays the same if the file is renamed. `head`: the first bytes, if the place knows them.
    `whole`: it cannot be read in parts.
    """

    name: str
    label: str
    size: int
    open: Callable[[], IO[bytes]]
    version: str = ""
    changed: float = 0.0
    inode: int = 0
    head: bytes = b""
    whole: bool = False


class Place(Protocol):
    """Where the files of a source are. Both methods raise CollectError."""

    def find(self) -> list[File]:
        """The files that the source's path names. Raises Permanent if there are none."""
        ...

    def file(self, name: str) -> File | None:
        """One file by name. None if it is gone."""
        ...

    def close(self) -> None: ...


def near(name: str, others: Iterable[str]) -> str:
    """The end of a message about a missing file: what the user may have meant."""
    there = {other.lower(): other for other in others}
    found = difflib.get_close_matches(name.lower(), sorted(there), n=1, cutoff=0.7)
    return f"; did you mean {there[found[0]]!r}?" if found else "; check the path"


class LocalFiles:
    """The files of a path below a root."""

    def __init__(self, roots: Roots, path: str) -> None:
        self._path = path
        self._tree, self._pattern = roots.open_tree(path)
        self._root = path.removesuffix(self._pattern)
        self._fixed = get_fixed_prefix(self._pattern)

    def find(self) -> list[File]:
        try:
            names = [self._pattern] if self._is_file(self._pattern) else self._tree.find_files(self._pattern)
        except TimeoutError as error:
            raise Permanent(
                f"path {self._path!r}: {error.strerror}; name the folders instead of `**`", code="path"
            ) from None
        except OSError as error:
            raise failure(self._path, error) from error
        if not names:
            raise Permanent(f"path {self._path!r}: no such file{self._hint()}", code="source-missing")
        return [file for name in names if (file := self.file(f"{self._root}{name}")) is not None]

    def file(self, name: str) -> File | None:
        relative = name.removeprefix(self._root)
        try:
            with self._tree.open(relative) as file:
                status = os.fstat(file.fileno())
        except FileNotFoundError:
            return None
        except OSError as error:
            raise failure(name, error) from error
        label = relative.removeprefix(self._fixed)
        changed = max(status.st_mtime, status.st_ctime)  # a copy may keep the time of the original
        return File(
            name=name,
            label=label,
            size=status.st_size,
            open=lambda: self._tree.open(relative),
            changed=changed,
            inode=status.st_ino,
        )

    def close(self) -> None:
        """Nothing is open."""

    def _is_file(self, path: str) -> bool:
        try:
            self._tree.open(path).close()
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
            return False
        except OSError as error:
            if error.errno == errno.EINVAL:
                return False  # a folder
            raise
        return True

    def _hint(self) -> str:
        """What the user may have meant."""
        folder, _, name = self._pattern.rpartition("/")
        with contextlib.suppress(OSError):
            return near(name, (entry.name for entry in self._tree.open_folder(folder).list_entries()))
        return "; check the path and the root"


class Unit(msgspec.Struct, frozen=True, kw_only=True):
    """One stream of records. `size`: in bytes; for a zip member, the unpacked size.

    `plain`: positions are byte offsets. In all other units they are numbers of records.
    """

    file: File
    codec: Compression
    size: int
    member: str | None = None
    checksum: int = 0
    plain: bool = True

    @property
    def name(self) -> str:
        return self.file.name if self.member is None else f"{self.file.name}#{self.member}"

    @property
    def label(self) -> str:
        """The name for the records."""
        return self.file.label if self.member is None else f"{self.file.label}#{self.member}"

    @property
    def id(self) -> str:
        """Identifies the unit by its name."""
        return id_of(self.name)

    @property
    def content(self) -> str:
        """Identifies the content; "" if the place cannot tell. A plain file may grow: `fingerprint` identifies it."""
        if self.file.whole or (self.plain and not self.file.version):
            return ""
        return id_of(f"{self.file.version}\0{self.size}\0{self.checksum}")

    @property
    def mark(self) -> str:
        """Identifies the unit by its name and content."""
        return id_of(f"{self.name}\0{self.content}")

    @contextlib.contextmanager
    def open(self) -> Iterator[IO[bytes]]:
        """The unpacked bytes of the unit. Raises CollectError."""
        with contextlib.ExitStack() as life:
            try:
                stream = self._opened(life)
            except KeyError:
                raise Permanent(
                    f"{self.name}: the archive no longer has this member; submit the task again",
                    code="source-changed",
                ) from None
            except (OSError, RuntimeError, *CORRUPT) as error:  # RuntimeError: an encrypted member
                raise failure(self.name, error) from error
            yield stream

    def _opened(self, life: contextlib.ExitStack) -> IO[bytes]:
        file = life.enter_context(self.file.open())
        match self.codec:
            case "gzip":
                return cast("IO[bytes]", life.enter_context(gzip.open(file, "rb")))
            case "bz2":
                return cast("IO[bytes]", life.enter_context(bz2.open(file, "rb")))
            case "xz":
                return cast("IO[bytes]", life.enter_context(lzma.open(file, "rb")))
            case "zip":
                archive = life.enter_context(zipfile.ZipFile(file))
                return life.enter_context(archive.open(self.member or ""))
            case _:
                return file


def id_of(text: str) -> str:
    return hashlib.blake2b(text.encode("utf-8", "surrogateescape"), digest_size=5).hexdigest()


class Packing(msgspec.Struct, frozen=True, kw_only=True):
    """What decides the units of a file.

    `member`: a pattern for the members of zip archives. `suffixes`: the suffixes of the collector's own format, to
    choose among several members. `encoding`: the text encoding; "" for binary formats.
    """

    compression: Compression = "auto"
    member: str = ""
    suffixes: tuple[str, ...] = ()
    encoding: str = "utf-8"
    counted: bool = False


def units(place: Place, packing: Packing) -> list[Unit]:
    """The units of a source, by name. Raises Permanent if there are none, or if a file is packed in an unsupported
    way.
    """
    files = place.find()
    if len(files) > 1 and files[0].version:
        with ThreadPoolExecutor(AT_ONCE) as pool:
            found = list(pool.map(units_of, files, itertools.repeat(packing)))
    else:
        found = [units_of(file, packing) for file in files]
    return sorted(itertools.chain.from_iterable(found), key=lambda unit: unit.name)


def units_of(file: File, packing: Packing) -> list[Unit]:
    try:
        first = file.head or _bytes(file, 0, 16)
        codec = detect_codec(file.name, first) if packing.compression == "auto" else packing.compression
        if codec == "zip":
            with file.open() as stream, zipfile.ZipFile(stream) as archive:
                members = _chosen(archive.infolist(), packing, file.name)
            return [
                Unit(
                    file=file,
                    codec="zip",
                    size=member.file_size,
                    member=member.filename,
                    checksum=member.CRC,
                    plain=False,
                )
                for member in members
            ]
        plain = codec == "none" and not (packing.counted or file.whole or wide(packing.encoding, first))
        # packed files end with a checksum of their content
        checksum = 0 if plain or file.version or file.whole else zlib.crc32(_bytes(file, max(file.size - 64, 0), 64))
    except Unsupported as error:
        raise Permanent(f"{file.name}: {error}; {error.remedy}", code="compression") from None
    except (OSError, *CORRUPT) as error:
        raise failure(file.name, error) from error
    return [Unit(file=file, codec=codec, size=file.size, checksum=checksum, plain=plain)]


def _bytes(file: File, start: int, count: int) -> bytes:
    with file.open() as stream:
        stream.seek(start)
        return stream.read(count)


def _chosen(members: Sequence[zipfile.ZipInfo], packing: Packing, name: str) -> list[zipfile.ZipInfo]:
    """The members to read. Raises Permanent if it is not clear which."""
    found = [
        member
        for member in members
        if not (member.is_dir() or member.filename.startswith("__MACOSX/") or "/." in f"/{member.filename}")
    ]
    names = [member.filename for member in found]
    if packing.member:
        found = [member for member in found if fnmatch.fnmatchcase(member.filename, packing.member)]
        if not found:
            raise Permanent(
                f"{name}: no member matches {packing.member!r}; it has {', '.join(names[:10])}",
                code="source-missing",
            )
        return found
    own = [member for member in found if member.filename.lower().endswith(packing.suffixes)] if packing.suffixes else []
    if len(found) > 1 and not own and len({PurePosixPath(one).suffix for one in names}) > 1:
        raise Permanent(
            f"{name}: it is not clear which members are meant; it has {', '.join(names[:10])}; name them in the "
            'option member, for example member = "*.dat"',
            code="members",
        )
    return own or found


_known: dict[tuple[str, Packing], dict[str, str]] = {}
"""A cache for the latest paths with wildcards: mark -> name of the file. Without it each shard would look at all
files: with ten thousand small files that takes hours.
"""
MAX_KNOWN = 4


def unit_of(place: Place, key: str, packing: Packing, mark: str) -> Unit | None:
    """The unit with this mark; None if the source has none. Raises as `units` does. `key`: identifies the place."""
    if (name := _known.get((key, packing), {}).get(mark)) is not None:
        with contextlib.suppress(CollectError):  # the file may be gone; then look at all files
            file = place.file(name)
            for unit in units_of(file, packing) if file is not None else ():
                if unit.mark == mark:
                    return unit
    found = units(place, packing)
    _known.pop((key, packing), None)
    while len(_known) >= MAX_KNOWN:
        del _known[next(iter(_known))]
    _known[key, packing] = {unit.mark: unit.file.name for unit in found}
    return next((unit for unit in found if unit.mark == mark), None)


def unfinished(unit: Unit, end: int | None) -> bool:
    """Whether a plain file has only an unfinished line after `end`."""
    if end is None or not 0 < unit.size - end < 1 << 16:
        return False
    with unit.open() as stream:
        stream.seek(end)
        rest = stream.read(unit.size - end)
    return b"\n" not in rest and b"\r" not in rest


def fingerprint(unit: Unit, end: int) -> str:
    """Identifies the content up to `end`: by its version, else by its first and last bytes."""
    if unit.file.version:
        return unit.content
    with _reading(unit) as stream:
        first = stream.read(min(end, 4096))
        stream.seek(max(end - 512, 0))
        last = stream.read(min(end, 512))
    return hashlib.blake2b(first + last, digest_size=5).hexdigest()


def digest(unit: Unit) -> str:
    """Identifies the content by all its bytes."""
    found = hashlib.blake2b(digest_size=5)
    with _reading(unit) as stream:
        while block := stream.read(1 << 20):
            found.update(block)
    return found.hexdigest()


@contextlib.contextmanager
def _reading(unit: Unit) -> Iterator[IO[bytes]]:
    try:
        with unit.open() as stream:
            yield stream
    except (OSError, *CORRUPT) as error:
        raise failure(unit.name, error) from error


def failure(name: str, error: BaseException) -> CollectError:
    """The CollectError for an error of the system or a codec while reading `name`."""
    if isinstance(error, CollectError):
        return error
    if isinstance(error, OutsideRoot):
        return Permanent(
            f"{name}: {error.strerror}; use a path inside it, or declare the other folder as a root in node.toml",
            code="path",
        )
    if isinstance(error, FileNotFoundError):
        return Retryable(f"{name}: the file is gone", code="source-missing")
    if isinstance(error, PermissionError | IsADirectoryError):
        return Permanent(f"{name}: cannot be read ({error.strerror})", code="source-unreadable")
    if isinstance(error, OSError) and error.errno is not None:
        return Retryable(f"{name}: reading failed ({error.strerror})", code="source-unreadable")
    return Permanent(f"{name}: the content is damaged or not in the expected format ({error})", code="source-damaged")
