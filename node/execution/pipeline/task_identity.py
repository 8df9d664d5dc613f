"""The document with which a task marks a sink as its own. docs/internals/sink-state.md says what it is for."""

import enum
import hashlib
from typing import Any

import msgspec

from collect_node._plugin.state_format import STATE_FORMAT, require_state_format
from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import TaskPast
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.host.row_origins import Provenance
from node.execution.host.time_zones import NO_RECORD, ZoneRecord
from node.execution.pipeline.log_identity import LogIdentity, build_log_identity
from node.execution.pipeline.lost_rows import Reread
from node.execution.pipeline.mask_keys import KeyBinding, has_mask_keys, list_bindings
from node.spec.write_modes import hash_filter, hash_target_list
from plugins.catalog.capabilities import TracksNewestRows
from state.facts import Millis

RESUBMIT_WINDOW_MS = 86_400_000
"""How long after a submit the same request, sent to the same mesh again, still means the same task."""


class IdentityAuthor(enum.Enum):
    """The kind of job that has stored an identity."""

    TASK = enum.auto()
    COMMAND = enum.auto()
    UNKNOWN = enum.auto()
    """Either of them. Its filter, topic prefix and tenant are unknown too, and its runs have left no bookmarks."""


class TaskIdentity(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The identity of the task that writes to a sink, stored in that sink as JSON.

    Older versions do not store all fields. Version 3.0.0 lacks `row_filter`, `topic_prefix`, `tenant`, `is_exclusive`
    and `is_command`. Version 3.1.0 lacks `name`, `before_refresh`, `provenance`, `keeps_marks` and `reread`. Version
    3.2.0 lacks `time_zones`, and version 3.4.0 lacks `target_list`.

    Attributes:
        created_ms: When the task was submitted. This tells it from other tasks with the same name.
        request: A hash of the mesh id and the Idempotency-Key of the submit.
        generation: The generation of the run that began last.
        run, after: The run that began last, and the published run from whose cursor it began. A mesh that was restored
            may repeat the id of a scheduled run, but not both ids. Full runs have no cursor, and leave them empty.
        keeps_rows: Whether the sink keeps rows that the source has deleted; see `JobInfo.keeps_deleted_rows`.
        has_stale_rows: Whether this refresh writes among earlier rows that it does not remove.
        topic_prefix: The sink's option `topic_prefix`.
        transforms, row_filter: Digests of the task's transforms and of its filter. None: the filter is unknown.
        mask_keys: The bindings that record which mask keys the rows were hashed with.
        fingerprint: The result of the sink's `compute_fingerprint`, by which edits of the rows are noticed.
        fingerprinted: The generation and the id of the run after which the fingerprint was computed.
        before_refresh: The encoded identity of the rows that this run replaces, or "" if there were none. It is
            restored if the refresh fails; see `failed_refresh`.
        tenant, name: The tenant and the name of the task. The errors of other tasks show the name.
        is_exclusive: Whether the task replaces its rows or follows a log.
        state_format: The `STATE_FORMAT` of the release that has stored the identity.
        provenance: For an upsert, where its rows came from, and whether `on_delete` may remove them.
        is_command: Whether the task is a call of `collect copy`.
        log: The description of the change stream, if a command follows a log.
        target_log: The state of a target that follows a log; see `node.features.targets.logs`.
        keeps_marks: Whether the run marks its newest rows, so that the next run can notice a restore.
        reread: The rows below the cursor that must be read again, if there are any.
        time_zones: The time zones of the table; see `node.execution.host.time_zones`.
        target_list: A digest of the task's list of targets; see `hash_target_list`.

    """

    created_ms: Millis
    request: str
    generation: int
    run: str = ""
    after: str = ""
    keeps_rows: bool = False
    has_stale_rows: bool = False
    topic_prefix: str = ""
    transforms: str = ""
    row_filter: str | None = None
    mask_keys: tuple[KeyBinding, ...] = ()
    fingerprint: str = ""
    fingerprinted: tuple[int, str] | None = None
    before_refresh: str | None = None
    tenant: str = ""
    name: str = ""
    is_exclusive: bool = False
    state_format: int = 0
    provenance: Provenance | None = None
    is_command: bool = False
    log: LogIdentity | None = None
    target_log: Any = None
    keeps_marks: bool = False
    reread: Reread | None = None
    time_zones: ZoneRecord = NO_RECORD
    target_list: str = ""

    @property
    def author(self) -> IdentityAuthor:
        """Who has stored it. Version 3.0.0 does not say that, and is the only one that stores no `row_filter`."""
        if self.row_filter is None:
            return IdentityAuthor.UNKNOWN
        return IdentityAuthor.COMMAND if self.is_command else IdentityAuthor.TASK

    @property
    def needs_own_table(self) -> bool:
        """Whether the task cannot share its table, because it replaces the rows or follows a log.

        A command can share it, because it looks at the rows before each run. Only a command has a fingerprint.
        """
        is_exclusive = self.is_exclusive if self.tenant else not self.keeps_rows
        return is_exclusive and not (self.is_command or self.fingerprint)

    def copies_same_rows(self, request: str, spec: TaskSpec) -> bool:
        """Check whether it is a command that can share its table, and has this source, filter and transforms."""
        wanted = (request, hash_filter(spec), hash_transforms(spec))
        return self.is_command and not self.is_exclusive and (self.request, self.row_filter, self.transforms) == wanted

    def belongs_to_task(self, past: TaskPast) -> bool:
        """Check whether the task with this `past` has stored the identity, by the time of its submit.

        A submit that a client repeats after a crash gets a new time, so the same request counts too if it came within
        `RESUBMIT_WINDOW_MS`.
        """
        repeated = abs(self.created_ms - past.created_ms[0]) < RESUBMIT_WINDOW_MS
        return self.created_ms in past.created_ms or (repeated and self.request == past.request)


def is_exclusive(info: JobInfo, index: int) -> bool:
    """Check whether the task replaces the rows of this sink or follows a log."""
    if info.spec.mode == "full":
        return info.spec.sink[index].get("mode") not in ("append", "upsert")
    return info.follows_log


def hash_transforms(spec: TaskSpec) -> str:
    """Return a digest of all transforms of a task; "" if it has none."""
    of_streams = {pattern: rules.transform for pattern, rules in spec.streams.items() if rules.transform}
    if not (spec.transform or of_streams):
        return ""
    encoded = msgspec.json.encode([spec.transform, of_streams], order="deterministic")
    return hashlib.blake2b(encoded, digest_size=8).hexdigest()


def build_identity(plugins: JobPlugins, index: int, past: TaskPast) -> TaskIdentity:
    info = plugins.info
    job = info.job
    mask_keys = tuple(list_bindings(plugins, info.stream_name)) if has_mask_keys(info) else ()
    log = build_log_identity(plugins) if job.run_policy.keeps_state_in_sink and info.follows_log else None

    identity = TaskIdentity(
        created_ms=past.created_ms[0],
        request=past.request,
        generation=job.generation,
        keeps_rows=info.keeps_deleted_rows(index),
        transforms=hash_transforms(info.undated.spec),
        row_filter=hash_filter(info.undated.spec),
        mask_keys=mask_keys,
        tenant=info.spec.tenant,
        name=info.spec.name or "",
        is_exclusive=is_exclusive(info, index),
        state_format=STATE_FORMAT,
        topic_prefix=info.spec.sink[index].get("topic_prefix", ""),
        provenance=plugins.provenances.get(index),
        log=log,
        keeps_marks=info.get_sink_traits(index).has(TracksNewestRows) and bool(info.choose_marked_field(index)),
        target_log=job.arguments if job.target and info.follows_log else None,
        is_command=job.is_command,
        time_zones=plugins.get_time_zones(index).record,
        target_list=hash_target_list(info.undated.spec),
    )
    return identity if job.mode == "full" else msgspec.structs.replace(identity, run=job.sink_run, after=past.last_run)


def encode_identity(identity: TaskIdentity) -> str:
    return msgspec.json.encode(identity).decode()


def decode_identity(text: str) -> TaskIdentity | None:
    """Decode an identity, or return None if the text is empty or damaged.

    Raises Permanent if it has another state format than this release. This also protects the sinks that store no format
    themselves.
    """
    try:
        identity = msgspec.json.decode(text, type=TaskIdentity)
    except msgspec.DecodeError:
        return None
    require_state_format(
        identity.state_format,
        place="the sink",
        state="the copy and the tables, collections or keys whose names begin with _collect",
    )
    return identity
