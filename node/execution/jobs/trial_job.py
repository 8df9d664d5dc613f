"""Builds the job that tries a task. Every command needs it, so it is kept apart from `trial`, which runs it."""

import msgspec

from collect_node.plugin import Range, Since
from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import Job, JobKey, JobKind
from node.spec.effective import compute_lower_bound


def build_trial_job(data: bytes, run: str = "try", *, due_ms: int = 0) -> Job:
    """Build the job that tries this canonical spec. It reads what a first run would. `due_ms`: see `Job`."""
    spec = msgspec.json.decode(data, type=TaskSpec)
    since = None if spec.incremental is None else Since(spec.incremental.field, *compute_lower_bound(spec, None))
    wanted = None if spec.range is None else Range(**msgspec.structs.asdict(spec.range))
    return Job(
        key=JobKey("try", run, JobKind.TRY), tenant=spec.tenant, spec=data, token=(0, "", 0),
        mode=spec.mode, range=wanted, since=since, rate=spec.limits.rate, due_ms=due_ms,
    )  # fmt: skip
