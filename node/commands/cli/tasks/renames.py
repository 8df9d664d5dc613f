"""Lets a new task continue the copy of a task that `collect task apply --prune` deletes.

The id of a task derives from its name, so a rename makes a new task. How it continues depends on the table:

    a full copy, or a mirror     a full refresh takes it over, which loses nothing; see `_explain_history`
    an upsert, or a full append  the new task joins the table, and all rows stay
    an incremental append        the new task also gets the cursor, so that no row is stored twice

A rename that would drop, repeat or expose rows is refused before anything changes. The new task has a manual schedule
until the old one is deleted, so the two never run together, and an interrupted command can be repeated.
"""

import sys
from dataclasses import dataclass
from typing import Any

import msgspec

from collect_node import AsyncClient, ProblemError
from collect_node._plugin.faults import OTHER_WRITER
from collect_node.schema.losses import Loss
from collect_node.schema.spec import MANUAL, TaskSpec
from collect_node.schema.tasks import EditPlan, StreamDetail, Task
from node.commands.terminal.failures import CommandError, sanitize_text
from node.spec.endpoints import describe_endpoint
from node.spec.sinks import DESTINATION_OPTIONS
from node.spec.streams import has_placeholder, has_time_filter, list_all_transforms
from node.spec.write_modes import find_stated_mode
from plugins.catalog.capabilities import DeletesByKey, ListsKeys
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_traits

_TIMING_KEYS = ("after", "after_batch", "timezone", "spread", "overlap", "catch_up", "diff")
_PLACE_OPTIONS = frozenset({"plugin", "connection", "database", "topic", *DESTINATION_OPTIONS})
_CODE_POINTERS = ("/source/digest", "/source/code")


@dataclass(frozen=True)
class Rename:
    """An `old` task, its `streams`, and the `spec` of a new task with its sink. `edit`: how the two differ."""

    old: Task
    streams: list[StreamDetail]
    spec: dict[str, Any]
    edit: EditPlan

    @property
    def has_same_source(self) -> bool:
        return not any(key.startswith("/source") and key not in _CODE_POINTERS for key in self.edit.changes)

    @property
    def is_certain(self) -> bool:
        """Whether the new task stands for the old one. With another source, it may be meant to share the sink."""
        names_tables = all(map(has_fixed_table, self.old.spec["sink"]))
        return self.has_same_source or (self._replaces_all and names_tables)

    @property
    def _replaced_streams(self) -> list[str]:
        """The copies without a history: each run replaces them, or deletes the rows that the source has lost."""
        if any(sink.get("replace_by") for sink in self.old.spec["sink"]):
            return []
        if self._deletes_rows:
            return [stream.name for stream in self.streams]
        return [
            stream.name for stream in self.streams if stream.mode == "full" and set(stream.write_modes) == {"replace"}
        ]

    @property
    def _deletes_rows(self) -> bool:
        return self._on_delete == {"delete"} and not any("append" in stream.write_modes for stream in self.streams)

    @property
    def _on_delete(self) -> set[str | None]:
        return {sink.get("on_delete") for sink in self.old.spec["sink"]}

    @property
    def _replaces_all(self) -> bool:
        return 0 < len(self._replaced_streams) == len(self.streams)

    @property
    def _may_reach_other_tables(self) -> bool:
        """Whether the new task may write where the old one has not, and so where no refresh was confirmed."""
        sections = {pointer.split("/")[1] for pointer in self.edit.changes}
        return "streams" in sections or ("sink" in sections and self.edit.starts_over)

    @property
    def _needs_cursor(self) -> bool:
        return any(stream.mode != "full" and set(stream.write_modes) != {"upsert"} for stream in self.streams)

    @property
    def _has_succeeded(self) -> bool:
        return self.old.run is not None and self.old.run.state == "succeeded"

    def describe_takeover(self) -> Loss:
        """Say what the user confirms."""
        how = "keep its rows"
        if self._replaces_all:
            how = "run now to replace its rows with a new full copy"
        elif self._replaced_streams:
            how = "run now to replace the tables that are copied in full; the others keep their rows"
        elif self._needs_cursor:
            how = "keep its rows and its cursor"
        effect = f"{self.spec['name']} would take over the sink of {self.old.name}, and {how}"
        return Loss(effect=effect, tables=tuple(filter(None, self._replaced_streams)), rows=0)

    def explain_obstacle(self, *, starts_over: bool) -> str:
        """Say why the copy cannot be continued; "" if it can. `starts_over`: the new name has rows of its own there."""
        old = self.old
        by_hand = f"keep the name, choose another sink, or run `collect task delete {old.name}` first"
        has_mixed_sinks = any({"replace"} < set(stream.write_modes) for stream in self.streams)
        follows_log = any(stream.mode == "changes" for stream in self.streams)

        if follows_log or old.spec.keys() & {"sites", "targets", "range"}:
            return f"the state of change data capture, sites, targets or a range cannot be passed on; {by_hand}"
        if any(stream.status == "held back" for stream in self.streams):  # a new task would copy them unmasked
            return f"new tables or columns are held back; first run `collect run {old.name} --accept-new`"
        if self._replaces_all and self._may_reach_other_tables:
            return "an edit of `sink` or `streams` may replace other tables; first apply and run it under the old name"
        if self._replaces_all:
            return self._explain_replacement_obstacle(by_hand)

        if self._on_delete & {"delete", "soft_delete"}:
            return f"`on_delete` would miss the rows that the old task has written; {by_hand}"
        if has_mixed_sinks:
            return f"one of its sinks is replaced, while another keeps its rows; {by_hand}"
        if starts_over:
            return "a deleted task of the new name has written there, and would start over; choose another name"
        has_other_rules = any(pointer.startswith(("/streams", "/transform")) for pointer in self.edit.changes)
        if self.edit.starts_over or has_other_rules or any(stream.status == "outdated" for stream in self.streams):
            return "an edit may also make the copy start over; first apply and run that edit under the old name"
        if self._needs_cursor and not self._has_succeeded:  # rows may lie beyond the cursor
            return f"it appends, and its last run is open or has failed; first run `collect run {old.name} --wait`"
        return ""

    def _explain_replacement_obstacle(self, by_hand: str) -> str:
        """Say why a full run of the new task could lose rows; "" if it cannot."""
        if self._deletes_rows and (history := self._explain_history()):
            return f"a new full copy could drop rows, because {history}; {by_hand}"
        if self._deletes_rows and not self._has_succeeded:  # only a finished run says which rows it has kept
            return f"its last run is open or has failed; first run `collect run {self.old.name} --wait`"
        if self.edit.losses:
            return "its other changes would drop rows; first apply and run them under the old name"
        return ""

    def _explain_history(self) -> str:
        """Say why a copy with `on_delete` may have rows that a full run does not bring; "" for a plain mirror."""
        spec = msgspec.convert(self.old.spec, TaskSpec)
        registry = Registry.from_entry_points()

        # The cursor never returns to a row that has since left a filter, such as a window of seven days.
        has_window = any(has_time_filter(spec, stream.name, registry) for stream in self.streams)
        may_filter_in_code = not all(get_traits(table).is_declarative for table in list_all_transforms(spec))
        has_start = spec.incremental is not None and spec.incremental.start is not None
        if has_window or may_filter_in_code or has_start or spec.source.get("filter"):
            return "the table may have rows that its filter, transforms or `incremental.start` no longer select"

        if any(stream.mode != "full" for stream in self.streams) and not _can_compare_keys(spec, registry):
            return "its incremental runs cannot find deleted rows, so the table keeps them"
        if self.old.run and self.old.run.warnings:
            return f"its last run may have kept rows on purpose; see the warnings of `collect show {self.old.name}`"
        return ""

    def build_waiting_spec(self) -> dict[str, Any]:
        """Return the spec with which the new task does not run by itself."""
        return {key: value for key, value in self.spec.items() if key not in _TIMING_KEYS} | {"schedule": MANUAL}

    async def pass_cursor(self, client: AsyncClient) -> None:
        """Stop the old task, and give its cursor to the new one if that needs it. Raises ProblemError."""
        if not self._needs_cursor:
            return

        old = await client.get_task(self.old.id)
        pauses = old.state == "scheduled"
        if pauses:
            await client.control_task(old.id, "pause")
        try:
            path = f"/v1/tasks/{self.spec['name']}/state"
            await client.request("PUT", path, Task, json={"from_task": old.id}, query={"tenant": old.tenant})
        except ProblemError:
            if pauses:
                await client.control_task(old.id, "resume")
            raise

    async def start_new_task(self, client: AsyncClient) -> None:
        """Take over from the deleted task, and give the new one its own schedule. Raises CommandError."""
        name = self.spec["name"]
        try:
            if self._replaced_streams:
                print(f"{name}: waiting for its first run", file=sys.stderr)
                await self._replace_copies(client)
            elif not (self.spec.get("schedule") or self.spec.get("after")):  # such a task runs once, at its submit
                await client.control_task(name, "run", tenant=self.old.tenant)
        finally:
            await client.apply_task(self.spec)
        print(f"{name}: took over from {self.old.name}")

    async def _replace_copies(self, client: AsyncClient) -> None:
        task = await self._run_new_task(client, full_refresh=self._replaces_all)

        # Only a run tells the new task its tables, and the generation that a refresh must exceed in a folder.
        blocked = [
            stream.name
            for stream in await client.get_streams(task.id)
            if stream.fault and stream.fault.cause == OTHER_WRITER
        ]
        if refreshed := [name for name in blocked if name in self._replaced_streams]:
            task = await self._run_new_task(client, full_refresh=True, streams=list(filter(None, refreshed)))

        if task.last_run != "succeeded":
            cause = task.last_error or f"its run is {task.last_run}"
            text = f"{task.name} has not taken over: {cause}; `collect run {task.name} --wait` says how to continue"
            raise CommandError(sanitize_text(text))

    async def _run_new_task(self, client: AsyncClient, **options: Any) -> Task:
        task = await client.control_task(self.spec["name"], "run", options, tenant=self.old.tenant, yes=True)
        await client.wait(task, check=False)
        return await client.get_task(task.id)


def _can_compare_keys(spec: TaskSpec, registry: Registry) -> bool:
    """Check whether a run with a cursor can list the keys of its source, and delete the others in each sink."""
    source = registry.find_source(spec.source["plugin"])
    if source is None or not issubclass(source, ListsKeys) or spec.source.get("query") or spec.combine_streams:
        return False
    if any("placement" in table for table in (spec.source, *spec.sink)):  # the sink may run on another node
        return False
    sinks = [registry.find_plugin("sink", table["plugin"]) for table in spec.sink]
    return all(sink is not None and issubclass(sink, DeletesByKey) for sink in sinks)


def has_fixed_table(sink: dict[str, Any]) -> bool:
    """Check whether a sink writes to the same table whatever the source is. A schema alone names no table."""
    names = describe_endpoint(sink | {"schema": None}).objects
    return bool(names) and "{" not in names and not has_placeholder(sink)


async def list_renames(client: AsyncClient, old: Task, new_specs: list[dict[str, Any]]) -> list[Rename]:
    """List the new tasks that have the sink of `old`, first those that also have its source."""
    may_have_written = old.run is not None or "sites" in old.spec
    if not (may_have_written and old.spec.get("sink")):
        return []

    renames = []
    for spec in new_specs:
        if not spec.get("sink") or _get_scopes(spec) != _get_scopes(old.spec):
            continue
        # The node compares the two as if it were an edit, so that defaults and connections are resolved.
        edit = await client.plan_edit(old.id, spec | {"name": old.name, "after": []})
        if not any(map(_moves_sink, edit.changes)):
            renames.append(Rename(old, await _fetch_streams(client, old), spec, edit))
    return sorted(renames, key=lambda rename: (not rename.has_same_source, len(rename.edit.changes)))


async def _fetch_streams(client: AsyncClient, task: Task) -> list[StreamDetail]:
    """Return the streams that a task collects. If no plan has recorded their modes, the spec gives them."""
    spec = msgspec.convert(task.spec, TaskSpec)
    streams = await client.get_streams(task.id) or [StreamDetail(name="", state="pending")]
    for stream in streams:
        stream.mode = stream.mode or spec.mode
        if not stream.write_modes:
            default = "replace" if stream.mode == "full" else "append"
            stream.write_modes = [
                find_stated_mode(spec, stream.name, index) or default for index in range(len(spec.sink))
            ]
    return [stream for stream in streams if stream.state != "skipped"]


def _get_scopes(spec: dict[str, Any]) -> tuple[bool, str | None]:
    """Return whether a task has sites, and the key of its targets. No edit can change these, nor can a rename."""
    targets = spec.get("targets")
    return spec.get("sites") is not None, targets.get("key", "id") if targets else None


def _moves_sink(pointer: str) -> bool:
    """Check whether a change at a pointer such as /sink/0/table adds a sink, removes one, or changes its place."""
    section, *path = pointer.split("/")[1:]
    options = path[1:]
    return section == "sink" and (not options or options[0] in _PLACE_OPTIONS)
