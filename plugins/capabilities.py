"""The capabilities that only built-in sinks have, and the check with which a job insists on a capability.

These classes are no part of the contract in `collect_node.plugin`.
"""

from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import ClassVar, TypeVar, cast

from collect_node.plugin import Checkpoint, FirstRun, Permanent, RunSummary
from collect_node.plugin.capabilities import Capability

CapabilityT = TypeVar("CapabilityT", bound=Capability)


def require_capability(plugin: object, capability: Callable[..., CapabilityT]) -> CapabilityT:
    """Return the plugin as an instance of the class `capability`.

    Raises Permanent if it is none. The node that has accepted the request may have another version of the plugin.
    """
    if not isinstance(plugin, cast("type", capability)):  # mypy refuses an abstract class where `type` is declared
        remedy = "install the same version of the plugin on all nodes"
        raise Permanent(f"it lacks the capability {capability.__name__} on this node; {remedy}", code="plugin")
    return cast("CapabilityT", plugin)


class RunsSql(Capability):
    """The sink runs the SQL of a task's `[[steps]]`."""

    @abstractmethod
    async def execute_sql(self, script: str, seconds: float) -> None:
        """Run the statements of a SQL step within a time limit. Called without `open`."""


class HasReferences(Capability):
    """The destination may have foreign keys, which decide the order of the streams."""

    @abstractmethod
    async def find_references(self, task: str) -> tuple[str, Sequence[str]]:
        """Return the name of the place that the sink writes to, and those of the places that its records refer to.

        A stream then runs after the streams that it refers to, as a foreign key requires. Called without `open`.
        """


class CommitsAndPublishes(Capability):
    """A run with a single commit needs no staging."""

    @abstractmethod
    async def commit_and_publish(self, to: Checkpoint, run: RunSummary) -> bool:
        """Do the first `commit` of the run's only shard and `publish` in one atomic step, so that no staging is needed.

        It raises `PositionMoved` as `commit` does. To decline, for example because a record is refused, store nothing,
        keep the written records and return False. The node then calls `commit` and `publish`.
        """


class CommitsFirstRun(Capability):
    """The first runs of many small tasks share one transaction. `first_run_modes`: the modes in which they do."""

    first_run_modes: ClassVar[frozenset[str]]

    @abstractmethod
    async def commit_first_run(self, run: FirstRun) -> bool:
        """Store and publish a small run in one atomic step, if the sink has no trace of its task. Called before `open`.

        It may share a transaction with other tasks; see `PluginContext.shared`. If it returns True, the other methods
        must afterwards answer as if the run had been opened, committed and published. To decline, for example because a
        record is refused, store nothing and return False. The node then goes on to check and open this instance.
        """


class AcceptsStructs(Capability):
    """A source may skip building a dict for each record."""

    @property
    @abstractmethod
    def accepts_structs(self) -> bool:
        """Whether the sink only encodes records with msgspec, so that they may be structs instead of dicts."""


class AcceptsEncodedRows(Capability):
    """A source of the same system may skip decoding its rows."""

    @property
    @abstractmethod
    def accepted_encoding(self) -> str:
        """The encoding of the `EncodedRows` that the sink takes; "" for none."""


INTERNAL_CAPABILITIES: tuple[type[Capability], ...] = (
    RunsSql, HasReferences, CommitsAndPublishes, CommitsFirstRun, AcceptsStructs, AcceptsEncodedRows,
)  # fmt: skip
