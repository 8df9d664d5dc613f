"""Streams the published rows of a task as bytes. A node that has the sink's folder reads them in pieces."""

import hashlib
import json
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, NamedTuple

import msgspec
from aiohttp import web

from collect_node.plugin import Permanent
from collect_node.schema.access import TenantPolicy
from gossip.identity import NodeId
from node.api.response import (
    BYTES,
    stream_answer,
)
from node.api.route import get
from node.calls import (
    Call,
    handles,
)
from node.execution.roots import FolderRoots
from node.execution.sandbox import roots_for
from node.problems import Refused, refuse
from node.runtime.calls import NoAnswer, Rpc
from node.services.tasks.read import ReadPlacement, TaskPlacement
from node.services.tasks.replicas import (
    CALL_TIMEOUT,
    READ_TASK,
    PathTask,
    Replicas,
)
from plugins.files.stores.store import FolderStore, Store
from plugins.files.writing.sink import MANIFEST, SUFFIXES, above, placed

PIECE = 1 << 20
MANIFESTS = 8
"""How many recently used manifests are cached. More cost memory; with fewer, they are reread for each piece."""

Version = tuple[int, ...]


class ExportPiece(msgspec.Struct):
    """`next`: where the next piece begins; None at the end. `seen`: the hash of the parts up to this one."""

    data: bytes
    next: tuple[int, int] | None
    seen: str = ""


class ReadExportPiece(Call[ExportPiece], name="piece"):
    """Any node -> a node that has the sink's folder: read the bytes from `at`, a part of the manifest and an offset.

    `seen`: from the piece before, so that all pieces come from one result. `tenant`: the tenant of an isolated task.
    """

    path: str
    plugin: str
    at: tuple[int, int] = (0, 0)
    seen: str = ""
    tenant: str | None = None


class TaskExports:
    tag = "tasks"

    def __init__(self, rpc: Rpc, replicas: Replicas) -> None:
        self._rpc, self._replicas = rpc, replicas

    @get("/v1/tasks/{id}/export", answer_media=(BYTES,), **READ_TASK)
    async def read_export(self, request: web.Request, task: PathTask) -> web.StreamResponse:
        """Download the published rows as one file, in the format of the sink."""
        placement = await self._replicas.read_about(task, ReadPlacement, home_only=True)
        return await stream_answer(request, stream_export(placement, self._fetch_piece), BYTES)

    async def _fetch_piece(self, node: NodeId, call: ReadExportPiece) -> ExportPiece:
        try:
            return await self._rpc.call(node, call, timeout=CALL_TIMEOUT)
        except NoAnswer as error:
            raise refuse(503, "no-answer", str(error)) from None


class Published(NamedTuple):
    """The parts of a manifest. `seen[n]`: the hash of the first n of them."""

    parts: list[dict[str, Any]]
    seen: list[str]


class Exporter:
    """Serves pieces of what is published below this node's roots."""

    def __init__(
        self, roots: FolderRoots, policy_of: Callable[[str], TenantPolicy | None] = lambda _: None
    ) -> None:
        self._roots, self._policy_of = roots, policy_of
        self._known: dict[str, tuple[Version, Published]] = {}

    @handles
    async def read_piece(self, call: ReadExportPiece) -> ExportPiece:
        path, file = placed(call.path, call.plugin)
        roots, tenant = self._roots, call.tenant
        if tenant:
            roots = roots_for(tenant, self._policy_of(tenant) or TenantPolicy(), roots)
        try:
            store: Store = FolderStore(roots, path)
            found = self._published(store, path)
            if file:  # the parts were joined when they were published
                store, found = (
                    FolderStore(roots, above(path)),
                    Published([{"file": file}], ["", found.seen[-1]]),
                )
            return self._piece(store, found, call)
        except FileNotFoundError:
            raise _replaced() from None
        except (OSError, Permanent) as error:
            detail = error.strerror if isinstance(error, OSError) else error
            raise refuse(409, "unreadable", f"{call.path}: cannot be read ({detail})") from None

    def _piece(self, store: Store, found: Published, call: ReadExportPiece) -> ExportPiece:
        parts, seen = found
        number, offset = call.at
        if call.seen and call.seen != seen[min(number + (offset > 0), len(parts))]:
            raise _replaced()
        if number >= len(parts):
            return ExportPiece(b"", None)
        if call.at == (0, 0):
            _check(store, parts, call.path)
        if call.plugin == "csv" and not offset:
            offset = _behind_header(store, parts, number)
        with store.open(parts[number]["file"]) as file:
            file.seek(offset)
            data = file.read(PIECE)
        following = (number, offset + len(data)) if len(data) == PIECE else (number + 1, 0)
        ended = following[0] >= len(parts)
        return ExportPiece(data, None if ended else following, seen[number + 1])

    def _published(self, store: Store, path: str) -> Published:
        """The manifest's content. It is cached while the file is unchanged, because every part needs a request."""
        try:
            with store.open(MANIFEST) as file:
                version = _version(os.fstat(file.fileno()))
                known = self._known.pop(path, None)
                found = known[1] if known is not None and known[0] == version else _read(file.read())
        except (FileNotFoundError, NotADirectoryError):
            detail = "nothing is published yet; wait for the run to succeed"
            raise refuse(409, "not-published", detail) from None
        self._known[path] = version, found
        if len(self._known) > MANIFESTS:
            del self._known[next(iter(self._known))]
        return found


def _version(status: os.stat_result) -> Version:
    """A manifest is replaced, never written to."""
    return status.st_ino, status.st_ctime_ns, status.st_mtime_ns, status.st_size


def _read(manifest: bytes) -> Published:
    parts = [part for part in json.loads(manifest)["parts"] if part["file"]]
    seen = [""]
    for part in parts:
        text = f"{seen[-1]}\n{part['file']}"
        seen.append(hashlib.blake2b(text.encode(), digest_size=12).hexdigest())
    return Published(parts, seen)


def _behind_header(store: Store, parts: list[dict[str, Any]], number: int) -> int:
    """The offset at which to read a CSV part, so that the file has one header. All headers must be equal."""
    if number:
        return len(_header(store, parts[number]["file"]))
    if len({_header(store, part["file"]) for part in parts}) > 1:
        raise refuse(
            409,
            "columns-differ",
            "the parts have different columns and cannot be joined; list all in the sink's option columns",
        )
    return 0


def _header(store: Store, name: str) -> bytes:
    """The first record of a CSV file. Column names may contain line breaks."""
    with store.open(name) as file:
        header = file.readline()
        while header.count(b'"') % 2 and (line := file.readline()):
            header += line
    return header


def _check(store: Store, parts: list[dict[str, Any]], path: str) -> None:
    """Refuse if a part is missing, before anything is sent."""
    lost = [part["file"] for part in parts if not store.has(part["file"])]
    if lost:
        raise refuse(
            409, "missing", f"{path}/{lost[0]} is missing; `collect verify` says what to do about it"
        )


def _replaced() -> Refused:
    return refuse(409, "replaced", "another run replaced the result meanwhile; export it again")


async def stream_export(
    placement: TaskPlacement, fetch_piece: Callable[[NodeId, ReadExportPiece], Awaitable[ExportPiece]]
) -> AsyncIterator[bytes]:
    """Yield the bytes of the published file, from a node that can reach its folder."""
    sink = next((s for s in placement.task.spec["sink"] if s["plugin"] in SUFFIXES), None)
    if sink is None or "://" in sink["path"]:
        where = "where the sink put it" if sink is None else f"at {sink['path']}"
        raise refuse(
            409, "not-a-file", f"no sink of this task writes files below a root; read its result {where}"
        )
    if sink["plugin"] == "parquet" and not placed(sink["path"], "parquet")[1]:
        raise refuse(
            409,
            "not-one-file",
            f"Parquet files cannot be joined byte by byte; read them at {sink['path']}, or let the sink write one "
            'file, with a path like "out/x.parquet"',
        )
    node = next((node.id for node in placement.nodes if node.eligible), None)
    if node is None:
        raise refuse(503, "no-node", "no live node can reach the folder of this task")
    tenant = placement.task.tenant if placement.task.spec.get("isolated") else None
    piece = ExportPiece(b"", next=(0, 0))
    while piece.next is not None:
        piece = await fetch_piece(
            node, ReadExportPiece(sink["path"], sink["plugin"], piece.next, piece.seen, tenant)
        )
        if piece.data:
            yield piece.data
