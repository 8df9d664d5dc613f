"""What a sink can do, as a plain value. The node decides by it, also where it does not have the class of the sink."""

import functools

import msgspec

from collect_node._plugin.base import Sink
from collect_node._plugin.capabilities import Capability
from collect_node._plugin.data import Effect


class SinkTraits(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The attributes and the capabilities of a sink. It is sent to the caller of a remote sink, and to sites.

    Attributes:
        capabilities: The sorted names of the capabilities; ask with `has`.

    The other fields are the attributes of `Sink`, with `modes` sorted.

    """

    capabilities: tuple[str, ...] = ()
    is_append_only: bool = False
    modes: tuple[str, ...] = ("append",)
    effect: Effect = Effect.EXACTLY_ONCE
    typed: bool = False
    refuses_at_commit: bool = False
    upserts_by_default: bool = True
    mirrors_changes: bool = False
    publishes_changes: bool = False
    removes_rows: bool = False
    stages_runs: bool = False
    separates_streams: bool = False
    separates_sites: bool = False
    keeps_mixed_types: bool = False
    stream_options: tuple[str, ...] = ()

    @staticmethod
    @functools.cache
    def from_class(sink: type[Sink]) -> "SinkTraits":
        """Derive the traits from the class of a sink."""
        return SinkTraits(
            capabilities=tuple(sorted(base.__name__ for base in sink.__mro__ if Capability in base.__bases__)),
            is_append_only=sink.is_append_only,
            modes=tuple(sorted(sink.modes)),
            effect=sink.effect,
            typed=sink.typed,
            refuses_at_commit=sink.refuses_at_commit,
            upserts_by_default=sink.upserts_by_default,
            mirrors_changes=sink.mirrors_changes,
            publishes_changes=sink.publishes_changes,
            removes_rows=sink.removes_rows,
            stages_runs=sink.stages_runs,
            separates_streams=sink.separates_streams,
            separates_sites=sink.separates_sites,
            keeps_mixed_types=sink.keeps_mixed_types,
            stream_options=sink.stream_options,
        )

    @property
    def is_log(self) -> bool:
        """Whether the sink promises each record once and takes none back. It must then never get a record again."""
        return self.is_append_only and self.effect is Effect.EXACTLY_ONCE

    def has(self, capability: type[Capability]) -> bool:
        """Tell whether the sink has a capability, such as `Erasable`."""
        return capability.__name__ in self.capabilities
