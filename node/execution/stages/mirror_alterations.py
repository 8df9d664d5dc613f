"""Passes the schema changes of a change stream to the sinks that can apply them without copying the table again.

An alteration speaks of the columns of the source. So it is only applied where these are the columns of the copy, and
where the task names none of them. Any other table is loaded again. Its rows then pass the transforms, which bind their
names anew and hold back what a mask might miss.
"""

from msgspec.structs import replace

from collect_node._plugin.changes import Alteration
from collect_node.plugin import Permanent
from node.execution.host.loop import JobControl
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.sinks import ShardSinks
from node.execution.stages.mirror_counts import name_table_stream
from node.spec import streams
from node.spec.fields import list_needed_fields
from plugins.catalog.capabilities import AltersMirrors, require_capability


class MirrorAlterations:
    """The `MirrorEditor` of one attempt: it applies the source's schema changes to the sink tables in place."""

    def __init__(self, plugins: JobPlugins, sinks: ShardSinks, control: JobControl) -> None:
        self._plugins = plugins
        self._info = plugins.info
        self._sinks = sinks
        self._control = control

    def explain_obstacle(self, table: str) -> str:
        """Say why the copy of a table cannot be altered in place; "" if it can."""
        spec = self._plugins.info.spec
        if self._plugins.info.writes_to_buffer:
            return "other sites may share its copy"
        if self._info.job.target:
            return "other targets share its copy"
        if not all(isinstance(sink, AltersMirrors) for sink in self._sinks.plugins):
            return "the sink cannot apply that in place"

        rule = streams.merge_stream_rules(spec, name_table_stream(self._info, table))
        if self._plugins.binder.hides or spec.transform or rule.transform:
            return "the task has transforms"
        if rule.key or any(sink.get("key") for sink in spec.sink):
            return "the task has a key of its own"
        return ""

    async def alter_copy(self, table: str, alteration: Alteration, *, is_only_table: bool) -> str:
        if not (is_only_table or all(map(streams.has_placeholder, self._info.spec.sink))):
            return "other tables share its copy"
        named = {name.casefold() for sink in self._info.spec.sink for _, name in list_needed_fields(sink)}
        for name in (*alteration.dropped, *alteration.renamed, *alteration.renamed.values()):
            if name.casefold() in named:
                return f"the sink's options name the column {name}"

        if alteration.new_name:
            alteration = replace(alteration, new_name=name_table_stream(self._info, alteration.new_name))
        self._control.shielded = True  # as in a commit, the sink may be working in a thread
        try:
            for sink, position in zip(self._sinks.plugins, self._sinks.positions, strict=True):
                await require_capability(sink, AltersMirrors).alter_mirror(
                    position, name_table_stream(self._info, table), alteration
                )
        except Permanent as error:
            return error.message
        finally:
            self._control.shielded = False
        return ""
