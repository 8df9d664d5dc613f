"""Sites: nodes that dial out to this mesh and deliver records to it. See docs/operate/sites.md."""

from typing import Annotated, Any, Literal

import msgspec

from collect_node._plugin.traits import SinkTraits

SiteState = Literal["invited", "online", "offline", "revoked"]

# ---- what a site and the main mesh exchange

SITE_PATH = "/v1/site/"
"""The prefix of the routes for sites. A site's credential is valid nowhere else."""
ENROLL_PATH = SITE_PATH + "enroll"
SYNC_PATH = SITE_PATH + "sync"
DELIVERY_PATH = SITE_PATH + "deliveries"
INSTANCE_HEADER = "X-Collect-Instance"
"""Identifies one start of a site's process, so that a clone is noticed: 8 to 64 random letters or digits."""
MAX_PREVIOUS_INSTANCES = 64
OFFLINE_REMEDY = "check its link, and that collect-node runs there. If it runs, it keeps collecting into its buffer"
SITE_PROTOCOL = 1
"""The version of what a site and the main mesh exchange. A site checks it in its token at every start."""


class AssignedSink(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a site must know about the sink of a task. It never learns the sink's options.

    - `traits`: what the plugin can do.
    - `deletes_rows`: an upsert removes or marks the rows that the source no longer has.
    - `keeps_rows`: it also keeps the rows that have left the filter of the task.
    - `mode`, `key`: as in the task file.
    """

    traits: SinkTraits = SinkTraits()
    deletes_rows: bool = False
    keeps_rows: bool = False
    mode: str = ""
    key: list[str] = []


class Assignment(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A task of the main mesh, as one site should run it.

    - `task`, `name`, `created_ms`: the id, the name and the submit time of the task in the main mesh.
    - `spec`: its canonical form, without the parts that concern the main mesh, such as `sink` and `placement`.
    - `generation`: rises when the site must start over, after an edit or `collect run --full-refresh`.
    - `refreshes`: counts only the latter. It allows the site to discard undelivered rows that the sink refuses.
    - `stream_refreshes`: for each name or pattern of tables, a number that rises when they must start over.
    - `runs`, `retries`, `replays`, `accepts`: numbers that rise with each `collect run`, `collect task retry`, replay
      of dead letters and `collect run --accept-sink`. A site acts once on a number that it has not seen.
    - `admissions`: the same for `collect run --accept-new`. `reloads`: the same for `collect run --reload`.
    - `site`: the name of the site.
    """

    task: str
    name: str
    created_ms: int
    spec: dict[str, Any]
    sink: AssignedSink
    paused: bool = False
    generation: int = 0
    refreshes: int = 0
    stream_refreshes: dict[str, int] = {}
    runs: int = 0
    retries: int = 0
    replays: int = 0
    accepts: int = 0
    admissions: int = 0
    reloads: int = 0
    site: str = ""


class Backlog(msgspec.Struct, kw_only=True, omit_defaults=True):
    """What a site has collected for one task, and not yet delivered. Times are seconds since the epoch.

    - `records`, `bytes`: in its buffer. The bytes are compressed.
    - `current_at`: the sink has everything that the site had collected at this time.
    - `delivered_records`, `delivered_at`: the total so far, and the time of the last delivery.
    - `refused`: the rows that the sink has refused so far. They are dead letters at the site.
    - `error`, `code`: why the delivery fails. `blocked`: it will not succeed until somebody acts.
    - `notice`, `notice_at`: the last event that the user must know of, such as a restore from an old disk image.
    - `sealed_error`: the reason for `error`, which the main mesh has encrypted for itself.
    - `stopped`: each table of a change stream that the sink has stopped -> the reason, encrypted in the same way.
    - `mask_keys`: each secret with which the site has hashed the rows of the sink -> a salted, slow hash of its value.
      It is the same at all sites that have the same value.
    """

    records: int = 0
    bytes: int = 0
    current_at: float | None = None
    delivered_records: int = 0
    delivered_at: float | None = None
    refused: int = 0
    error: str = ""
    code: str = ""
    blocked: bool = False
    notice: str = ""
    notice_at: float | None = None
    sealed_error: str = ""
    stopped: dict[str, str] = {}
    mask_keys: dict[str, str] = {}


class TaskReport(msgspec.Struct, kw_only=True, omit_defaults=True):
    """How one assignment is doing at a site. It contains no values of rows.

    - `task`: the id in the main mesh.
    - `state`: the state of the task at the site, or "refused" if the site cannot or may not run it.
    - `last_run`: the state of its last run that has ended.
    - `error`, `code`: why it is refused, or why its last run has failed.
    - `warnings`: for example that the log of the source is growing while the buffer is full.
    - `log_risk`: the one of them that says what happens at the source while the task does not collect.
    - `lag`: for a change stream, the seconds by which the site is behind its source.
    - `stopped`: for each stopped table of a change stream, a text with its name, the cause and the remedy.
    - `held_back`: the number of new tables and columns that it leaves out, because the task hides fields.
    """

    task: str
    state: str
    last_run: str = ""
    error: str = ""
    code: str = ""
    warnings: list[str] = []
    dead_letters: int = 0
    lag: float | None = None
    stopped: list[str] = []
    held_back: int = 0
    log_risk: str = ""
    backlog: Backlog = msgspec.field(default_factory=Backlog)


class SiteReport(msgspec.Struct, kw_only=True, omit_defaults=True):
    """What a site tells the main mesh regularly.

    - `at`: the time by the site's clock, in seconds since the epoch. Ages are measured against it.
    - `buffer_bytes`, `buffer_limit`: how much of its buffer is used, and its size.
    - `buffer_full_at`: when collection last had to wait for room in the buffer.
    - `warnings`: the warnings that concern no assigned task, for example that its clock is wrong.
    """

    version: str = ""
    at: float = 0
    buffer_bytes: int = 0
    buffer_limit: int = 0
    buffer_full_at: float | None = None
    tasks: list[TaskReport] = []
    warnings: list[str] = []


class EnrollRequest(msgspec.Struct, kw_only=True):
    """Exchanges the one-time token of a site for its credential. The same request may be repeated.

    - `name`, `secret`: from the token. The secret is in hexadecimal digits.
    - `verifier`: the hash of the credential that the site has generated and saved, in hexadecimal digits.
    - `protocol`: the version of the site's requests. If it is too old, the token is not used up.
    """

    name: str
    secret: str
    verifier: str
    protocol: int = 0


class EnrollAnswer(msgspec.Struct, kw_only=True):
    """The site has joined. `mesh`: the id of the main mesh. `urls`: the addresses to dial from now on."""

    name: str
    mesh: str
    urls: list[str]


class SyncRequest(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A site's report, and its request for assignments. A new instance must send one before it delivers.

    - `previous`: the last instance that the main mesh has accepted from this disk, and those that were started since.
      Empty at the first start. If there are too many, keep the first and the latest.
    - `digest`: the digest of the assignments which the site has. `tasks`: the ids of all tasks that it keeps.
    - `computer`: a random id, which changes when the data directory is started on another computer or at another path.
    - `is_copy`: it was copied there while the site was running, so the original may still run.
    - `is_restored`: its files are copies of those of a running site, although the computer seems to be the same.
    - `uptime`: the seconds since this instance began.
    """

    report: SiteReport = msgspec.field(default_factory=SiteReport)
    previous: list[str] = []
    digest: str = ""
    tasks: list[str] = []
    computer: Annotated[str, msgspec.Meta(max_length=64)] = ""
    is_copy: bool = False
    is_restored: bool = False
    uptime: float = 0


class SyncAnswer(msgspec.Struct, kw_only=True):
    """What a site should do.

    - `assignments`: all its tasks. None if they are unchanged, or not known at the moment: the site keeps its own.
    - `digest`: to send with the next request.
    - `urls`: the addresses to dial from now on. If the list is empty, the site keeps its own.
    - `interval`: the seconds until the next request.
    - `ended`: for the `tasks` of the request that are known to be over, "deleted" or "unmatched". A site removes only
      these, once their buffer is empty. It pauses any other task that is missing from `assignments`, and keeps its
      buffer and replication slot.
    - `at`: the time by the clock of the main mesh, in seconds since the epoch.
    - `readings`: the sessions in which comparisons wait for the rows of the site's source, each with its task.
    """

    assignments: list[Assignment] | None = None
    digest: str = ""
    urls: list[str] = []
    interval: float = 2.0
    ended: dict[str, str] = {}
    at: float | None = None
    readings: dict[str, str] = {}


# ---- what users see


class SiteTask(msgspec.Struct, kw_only=True):
    """One task at one site, as the site last reported it.

    - `state`: the state of the task at the site; "pending" until the site has fetched it, or "refused".
    - `paused`: the main mesh wants it paused at this site. `state` shows whether that has arrived.
    - `backlog_records`, `backlog_bytes`: collected, but not yet delivered.
    - `data_age`: the seconds since the time up to which the sink has the site's data. It grows while the site is
      offline. None before the first delivery.
    - `error`: why collection or delivery fails. `blocked`: it will not succeed until somebody acts.
    """

    site: str
    task: str
    name: str
    tenant: str = "default"
    state: str = "pending"
    paused: bool = False
    last_run: str | None = None
    backlog_records: int = 0
    backlog_bytes: int = 0
    data_age: float | None = None
    delivered_records: int = 0
    dead_letters: int = 0
    error: str | None = None
    blocked: bool = False
    warnings: list[str] = []


class SiteProblem(msgspec.Struct, kw_only=True):
    """Something that is wrong with a site.

    - `status`: "offline", "buffer full", "buffer nearly full", "blocked" or "not delivering" for its delivery,
      "refused" or "failing" for its collection, "dead letters", or "warning".
    - `text`: what is wrong, and what to do. It may quote the site, so never treat it as markup.
    - `task`: the id of the task, or null if it concerns all tasks of the site.
    - `is_clone`: the warning is about a second computer with the identity of the site.
    """

    status: str
    text: str
    task: str | None = None
    is_clone: bool = False


class Site(msgspec.Struct, kw_only=True):
    """A site of this mesh.

    - `state`: "invited" until it has used its token; "offline" if it has missed several reports.
    - `last_seen`, `address`: when it last reported, and from where.
    - `backlog_records`, `backlog_bytes`, `data_age`: the sums and the highest value of its `tasks`.
    - `buffer_bytes`, `buffer_limit`: how much of its buffer is used, and its size.
    - `buffer_full`: collection waits for room in the buffer.
    - `warnings`: for example that a clone of the site was refused.
    - `problems`: all that is wrong with the site and its `tasks`, the most serious first.
    - `status`: the status of the first problem. Without one, it is `state`, or "paused" if all its tasks are paused.
    """

    name: str
    tenant: str = "default"
    labels: dict[str, str] = {}
    state: SiteState = "invited"
    created_at: str = ""
    last_seen: str | None = None
    address: str | None = None
    version: str | None = None
    backlog_records: int = 0
    backlog_bytes: int = 0
    data_age: float | None = None
    buffer_bytes: int = 0
    buffer_limit: int = 0
    buffer_full: bool = False
    warnings: list[str] = []
    tasks: list[SiteTask] = []
    problems: list[SiteProblem] = []
    status: str = "invited"


class SiteInvitation(msgspec.Struct, kw_only=True):
    """A site that was added, and the token with which it joins.

    - `token`: for `collect-node --upstream`. It works once, and only this answer contains it.
    - `urls`: the addresses that the site will dial.
    - `warnings`: for example that only this host can reach those addresses.
    - `command`: starts the site with this token.
    """

    site: Site
    token: str
    expires_at: str
    urls: list[str]
    warnings: list[str] = []
    command: str = ""
