"""The messages with which a site delivers the buffer of one stream, and the answers of the receiver.

    site -> receiver    (Begin, (Write*, Commit)*, Publish?)*, End
    receiver -> site    Committed, Published, SinkNotice, StoppedTables;
                        Refusal, TableRefused or Mismatch end the session

The site does not wait for an answer before it sends the next message. Each commit has a random id, and names no more
than the id of the commit before it. The receiver stores the id as the position of the real sink. So the commits form a
chain, and the sink's compare-and-set accepts only the one that continues it: never a commit twice, and none from a
restored or cloned site that has continued differently.

A site numbers its runs itself, and each has a single shard. Two clones therefore compete for the same position.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from collect_node._plugin.changes import TableState
from node.core.protocol.jobs import DeadLetter
from node.execution.remote.session_calls import SessionOutput
from plugins.shared.encoding.encoded import EncodedBatch
from plugins.shared.encoding.limits import MAX_BATCH_BYTES

MAX_FRAME_BYTES = MAX_BATCH_BYTES + (4 << 20)
MAX_STATE_BYTES = 256 << 10
"""The largest `Commit.state`."""

_Number = Annotated[int, Meta(ge=0, lt=1 << 31)]
_Name = Annotated[str, Meta(max_length=1000)]
_CommitId = Annotated[str, Meta(pattern=r"^[0-9a-f]{0,32}\Z")]


class SiteRun(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How a site has collected one run of a stream. See `SinkContext` and `StreamPlan` for the fields.

    `task_mode`: "full", "incremental" or "range". `number`: counts the runs that have something to deliver, from 1.
    """

    stream: _Name = ""
    label: _Name = ""
    task_mode: str = "full"
    mode: str = "append"
    key: Annotated[tuple[_Name, ...], Meta(max_length=100)] = ()
    replaces: bool = False
    changes: bool = False
    version_field: _Name = ""
    generation: _Number = 0
    number: _Number = 0


class StoppedTable(msgspec.Struct, frozen=True, omit_defaults=True):
    """A table whose changes the sink does not take; see `stopped_tables`.

    `sealed_error`: the sealed error of `SessionOutput`. `is_loading`: a new load has begun, and the sink takes that.
    """

    sealed_error: Annotated[str, Meta(max_length=4000)] = ""
    is_loading: bool = False


class Begin(msgspec.Struct, tag=1, kw_only=True, array_like=True):
    """The following messages belong to this run.

    `after`: the id of the last commit that the sink should have. `published`: the last run that it should have
    published. `starts_run`, `starts_generation`: the site has delivered nothing of the run, or of its generation.
    `accepts`: continue whatever the sink has. `only_checks`: nothing follows.
    `excused`: the positions of the refused records that the site has stored as dead letters.
    `faults`: the tables that the sink has refused in the next commit, and that are to be stopped.
    """

    run: SiteRun
    after: _CommitId = ""
    published: _Number = 0
    starts_run: bool = False
    starts_generation: bool = False
    accepts: bool = False
    only_checks: bool = False
    excused: list[tuple[int, int, int]] = []
    faults: Annotated[dict[_Name, StoppedTable], Meta(max_length=10_000)] = {}


class Write(msgspec.Struct, tag=2, array_like=True):
    """One batch of a delivery. `number`: identifies the batch in the positions of dead letters."""

    number: int
    batch: EncodedBatch


class Commit(msgspec.Struct, tag=3, array_like=True):
    """Asks the receiver to commit the batches before it.

    `state`: what a restored site needs to continue, encrypted by the site. `may_wait`: another commit follows.
    """

    id: _CommitId
    state: Annotated[bytes, Meta(max_length=MAX_STATE_BYTES)]
    may_wait: bool = False


class Publish(msgspec.Struct, tag=4, array_like=True):
    """Publish the run. `holds_back_deletes`: it has dead letters at the site, so `on_delete` must not be applied."""

    id: _CommitId
    holds_back_deletes: bool = False


class End(msgspec.Struct, tag=5, array_like=True):
    """End the session."""


class Head(msgspec.Struct, kw_only=True):
    """The newest commit of a site in a sink. It is stored as the position of the shard.

    `sequence`: counts the commits. `records`, `refused`: the numbers of the run's rows so far that the sink has stored,
    and that it has refused. `stopped`: the tables whose changes are left out.
    `mirrors`: the counts of the site's rows in each mirror. `checked_at`: when the mirrors were last checked for having
    been emptied, in seconds since the epoch.
    """

    id: str = ""
    sequence: int = 0
    generation: int = 0
    run: int = 0
    records: int = 0
    state: bytes = b""
    refused: int = 0
    stopped: dict[str, StoppedTable] = {}
    mirrors: dict[str, TableState] = {}
    checked_at: float = 0


class Committed(msgspec.Struct, tag=11, array_like=True):
    """This commit and all before it are stored. `refused`: how many of their records are dead letters."""

    id: str
    sequence: int
    refused: int


class Published(msgspec.Struct, tag=12, array_like=True):
    """The answer to `Publish`. A sink need not remember a run without records."""

    id: str
    has_records: bool


class Mismatch(msgspec.Struct, tag=13, array_like=True):
    """The sink is not where the site expects it. Nothing more was stored.

    `is_published`: the run of `head` is published. `generation`, `run`: the newest that have begun in the sink.
    `after`, `sequence`: the commit after which that run has begun. The sink may have forgotten its position.
    """

    head: Head
    is_published: bool
    generation: int
    run: int
    after: str = ""
    sequence: int = 0


class Refusal(msgspec.Struct, tag=14, array_like=True):
    """The sink refuses a record. The commit is repeated once the site has stored the dead letter."""

    letter: DeadLetter


class SinkNotice(msgspec.Struct, tag=15, array_like=True):
    """A warning of the sink, for example about values that it has changed. `gap`: the gaps among them, if any."""

    text: str
    gap: str = ""


class TableRefused(msgspec.Struct, tag=21, array_like=True):
    """The error that ends the session concerns only this table of a change stream.

    `is_lossy`: a new load may not bring back the records that are left out if the table is stopped.
    """

    table: str
    is_lossy: bool


class StoppedTables(msgspec.Struct, tag=22, array_like=True):
    """The tables that the receiver has stopped.

    `tables`: the tables in `Head.stopped`. The message is sent before the answer for that head. Until a session has
    this message, no table is stopped.
    """

    tables: dict[str, StoppedTable]


class DeliveryReply(msgspec.Struct, array_like=True):
    """The body of the answer to `POST /v1/site/deliveries`: the id of the session, and its `SessionOutput`."""

    session: str
    output: SessionOutput


SiteMessage = Begin | Write | Commit | Publish | End
ReceiverMessage = Committed | Published | Mismatch | Refusal | SinkNotice | TableRefused | StoppedTables
