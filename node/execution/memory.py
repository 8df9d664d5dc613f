"""Decides which workers use too much memory, alone or together.

Only a process can be measured and killed. So a job under a limit runs in a worker, and shares that worker only with
jobs under the same limits.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import Job
from node.execution.shared_rate import rate_name
from node.execution.watchdog import Verdict

PER_WORKER = 512 << 20
"""A limit allows one worker per this many bytes. With more workers, the interpreters alone would use it up."""

Kind = Literal["node", "tenant", "task", "target"]


class Scope(NamedTuple):
    """The jobs that share a limit."""

    kind: Kind
    name: str

    @property
    def setting(self) -> str:
        return f"memory.{self.kind}.{self.name}"


Scopes = tuple[Scope, ...]


class MemoryLimits:
    """This node's memory limits, in bytes. `of_worker`: the limit for each single worker. A limit of the kind "node"
    covers all workers.

    `used`, `largest`: what each scope and the largest worker used at the last check.
    """

    def __init__(self, of_worker: int | None = None) -> None:
        self.of_worker = of_worker
        self.limits: Mapping[Scope, int] = {}
        self.used: dict[Scope, int] = {}
        self.largest = 0

    def scopes(self, job: Job, spec: TaskSpec) -> Scopes:
        """The job's scopes that have a limit."""
        found = (
            Scope("task", rate_name(job.tenant, spec.name or "")),
            Scope("target", rate_name(job.tenant, spec.limits.rate_key or "")),
            Scope("tenant", job.tenant),
        )
        return tuple(scope for scope in found if scope in self.limits)

    def workers(self, scopes: Scopes, most: int) -> int:
        """How many workers the jobs of these scopes may have."""
        shares = (limit // PER_WORKER for scope, limit in self.limits.items() if _covers(scope, scopes))
        return max(1, min([most, *shares]))

    def check(self, workers: Sequence[tuple[Scopes, int]]) -> Iterator[tuple[int, Verdict]]:
        """Takes each worker's scopes and memory use. Yields the index of each worker to kill, and the reason."""
        sizes = {index: size for index, (_, size) in enumerate(workers)}
        self.largest, self.used = max(sizes.values(), default=0), {}
        for index, size in list(sizes.items()):
            if self.of_worker is not None and size > self.of_worker:
                del sizes[index]
                remedy = "worker_memory in node.toml or in `collect config`"
                yield index, Verdict(_reason("resources.worker_memory", self.of_worker, remedy), "crash")
        for scope, most in sorted(self.limits.items(), key=lambda item: item[1]):
            within = [index for index in sizes if _covers(scope, workers[index][0])]
            self.used[scope] = sum(sizes[index] for index in within)
            if self.used[scope] > most:
                size = sizes.pop(index := max(within, key=sizes.__getitem__))
                reason = _reason(scope.setting, most, "that limit with `collect config set`")
                yield index, Verdict(reason, "crash" if size > most else "memory")


def _covers(scope: Scope, scopes: Scopes) -> bool:
    return scope.kind == "node" or scope in scopes


def _reason(key: str, most: int, remedy: str) -> str:
    return (
        f"more memory was used than {key} = {most >> 20} MiB; lower limits.batch_bytes or the size options of the "
        f"task, or raise {remedy}"
    )
