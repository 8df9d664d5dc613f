"""What the core asks the runtime to do. The core returns these effects and never acts itself.

`node.runtime.driver` carries them out in production, `tests.sim.node` in the simulator.
"""

import msgspec

from node.core.protocol.jobs import JobKey, Jobs
from state.replication.messages import Append, Resend, Send, SendSnapshot, WriteSettled


class RunJobs(msgspec.Struct, frozen=True):
    """Asks the runtime to pass these jobs to the runner."""

    jobs: Jobs


class StopJob(msgspec.Struct, frozen=True):
    """Asks the runtime to stop a job. With `drain`, the job first commits what it has written."""

    key: JobKey
    drain: bool


class FinishJob(msgspec.Struct, frozen=True):
    """Asks the runtime to drain a job as soon as its open requests and function calls have ended."""

    key: JobKey


class SetRate(msgspec.Struct, frozen=True):
    """Change the rate of a running job, in units per second. 0 removes its limit."""

    key: JobKey
    rate: float


class SavePromises(msgspec.Struct, frozen=True):
    """Asks the runtime to write these encoded `VoterRecord`s of majority leases to disk, after all earlier ones.

    The runtime then calls `on_promises_saved(serial)`.
    """

    serial: int
    items: list[bytes]


class Notice(msgspec.Struct, frozen=True):
    """An event for users who watch the mesh: a task changed its state."""

    kind: str
    data: dict[str, object]


Effect = (
    Append
    | Send
    | Resend
    | SendSnapshot
    | RunJobs
    | StopJob
    | FinishJob
    | SetRate
    | WriteSettled
    | SavePromises
    | Notice
)
