"""The calls of a session; see `node.services.sink_sessions`."""

import msgspec

from collect_node._plugin.faults import Fault
from node.base.calls import Call
from node.core.protocol.wire import WireJob

MAX_SESSION_BYTES = 2 << 20
"""Maximum bytes in one call of a session, in each direction."""


class OpenSession(Call[str], name="session.open"):
    """Start a job of the `UNLEASED_KINDS` on a node that can run the sinks of its spec. Answer: the id of the session.

    `roots`, `origin`: see `TaskRequirements`. `owner`: the site that alone may use the session.
    `node`: start the job there, because a steward has already chosen.
    """

    job: WireJob
    roots: dict[str, str] = {}
    origin: str = ""
    owner: str = ""
    node: str = ""


class SessionOutput(msgspec.Struct, array_like=True):
    """What the job of a session has written since the last call.

    `is_full`: the next call must have no data. `error`, `code`, `fault`, `retryable`: of a job that `has_ended`.
    `is_paused`: the node of the session is paused, drained or stopping, so the caller should continue on another.
    `sealed_error`: for a site, which may not read the error; see `node.features.sites.main.sealed_errors`.
    """

    data: bytes = b""
    is_full: bool = False
    has_ended: bool = False
    error: str = ""
    code: str = ""
    retryable: bool = True
    is_paused: bool = False
    sealed_error: str = ""
    fault: Fault | None = None


class ExchangeSession(Call[SessionOutput], name="session.exchange"):
    """Send data to the job of a session. `wait`: wait a few seconds for output. Call it at least once a minute.

    `number`: counts the calls from 0, if they may be repeated or lost on their way. A wrong one ends the session.
    `task`: if it is given, the session must have been opened for this task.
    """

    session: str
    data: bytes = b""
    wait: bool = False
    owner: str = ""
    number: int | None = None
    task: str = ""


class CloseSession(Call[None], name="session.close"):
    """End the input of a session's job."""

    session: str


class ReadSession(Call[bytes], name="session.read"):
    """The job of a session -> its node: pass on `output`, and `wait` for input. Answer: the input; empty at its end."""

    session: str
    output: bytes
    wait: bool


class AwaitSite(Call[str], name="session.await-site"):
    """A comparison -> its node: open a session that this job serves, and ask a site to join it. Answer: its id.

    `session`: an earlier answer. The call waits a few seconds, and returns "" once the site has joined that session.
    """

    site: str
    task: str
    session: str = ""


class InviteSite(Call[None], name="session.invite-site"):
    """The node of a comparison -> all nodes: name this session in the answer to the site's next report."""

    site: str
    task: str
    session: str


SESSION_CALLS = (AwaitSite, OpenSession, ExchangeSession, CloseSession, ReadSession)
