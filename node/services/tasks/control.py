"""Changes tasks in the slots that this node holds: run, pause, resume, cancel, retry, edit, delete."""

import uuid
from typing import Any

import msgspec

from collect_node.schema.spec import PluginTable, TaskSpec
from collect_node.schema.tasks import TERMINAL, DeadLetterItem
from node.clock import wall_ms
from node.core import user_facts
from node.core.task_view import TaskReader
from node.core.user_facts import FactOf
from node.problems import refuse
from node.services.tasks.cursors import full_refresh, state_change
from node.services.tasks.read import TaskReads, plain
from node.services.tasks.write import TaskWrites, run_name
from node.spec import credentials
from node.spec.effective import decode_spec
from plugins.option_renames import to_current_spelling
from plugins.registry import Registry
from sharding.ids import parse
from state import merge
from state.facts import Wish

MAX_REPLAY = 512 << 10
"""Maximum bytes of records in one replay. They travel as one fact, and a fact may not exceed 1 MiB."""
ANEW = (
    "source, sinks, transforms, mode, incremental or the range's field have changed: the next run starts over, without "
    "cursor and coverage, and what it publishes replaces everything collected before (upsert keeps it)"
)
WISHES = frozenset({"pause", "resume", "cancel", "delete"})


class Controls:
    def __init__(self, reads: TaskReads, writes: TaskWrites, registry: Registry) -> None:
        self.core, self.reads, self.writes, self.registry = writes.core, reads, writes, registry

    async def control(self, arguments: dict[str, Any]) -> Any:
        """Change one task. Returns the task after the change."""
        self.writes.check_intake()
        task = parse(arguments["id"])
        if task is not None:
            self.writes.driver.compactor.unarchive(task.slot, task.batch)
        reader = self.reads.known(arguments["id"])
        action, details = arguments["action"], dict(arguments["arguments"])
        kinds = {
            "state": ("replace",),
            "patch": ("priority", "limits", "retry-policy"),
            "retry": ("retry", "letters", "retry-policy"),
        }
        for kind in kinds.get(action, (action,)):
            if user_facts.already_requested(reader.entry, kind, arguments["key"], [reader.id.place]):
                return plain(reader.task())
        reader = self.reads.reader(arguments["id"])
        expected = arguments.get("if_match")
        if expected is not None and expected != reader.desired.revision:
            detail = f"the task is at revision {reader.desired.revision}, If-Match names {expected}"
            raise refuse(412, "revision", f"{detail}; read it again and repeat the change")
        facts = self._facts_of(reader, action, details, arguments)
        if facts:
            before = reader.task()
            await self.writes.write(reader.id.slot, facts)
            if action == "delete":
                return plain(before)
        told = TaskReader(self.core, reader.id, wall_ms()).task()
        if action == "replace" and any(
            isinstance(fact, Wish) and fact.arguments.get("generation") for _, _, fact in facts
        ):
            told.warnings.append(ANEW)
        if action == "replace":
            told.warnings += credentials.warnings(decode_spec(details["spec"]))
        return plain(told)

    def _facts_of(
        self, reader: TaskReader, action: str, details: dict[str, Any], arguments: dict[str, Any]
    ) -> list[FactOf]:
        ledger = self.core.replicator.ledger(reader.id.slot)

        def wish(kind: str, values: dict[str, Any], run: str = "") -> FactOf:
            return self.writes.wish(
                ledger, reader.id.batch, reader.id.place, kind, arguments["key"], values, run
            )

        state = reader.state()[0]
        if action in WISHES:
            if action in ("pause", "cancel") and state in TERMINAL:
                if action == "cancel" and state == "cancelled":
                    return []
                raise refuse(409, "over", f"the task is {state}; there is nothing to {action}")
            if action == "resume" and state in TERMINAL and not reader.desired.paused:
                remedy = "`collect retry` runs it again"
                raise refuse(409, "over", f"the task is {state}; there is nothing to resume; {remedy}")
            # resume in any other state too: the pause may not have arrived here yet
            restart = _restart_if_corrected(reader, wish, arguments["key"]) if action == "resume" else []
            return [wish(action, {}), *restart]
        if action == "run":
            if state in ("running", "pending"):
                raise refuse(409, "running", f"the task is {state}; run it again when this run has ended")
            facts = []
            values: dict[str, Any] = {"accept_sink": True} if details.get("accept_sink") else {}
            if details.get("full_refresh"):
                change = full_refresh(reader, self.registry)
                facts.append(wish("replace", change))
                values = {
                    "accept_sink": True,
                    "refreshes": reader.effective.generation + change["generation"],
                }
            return [*facts, wish("run", values, run_name("run", reader, f"{reader.id}|{arguments['key']}"))]
        if action == "patch":
            names = {"priority": "priority", "limits": "limits", "retry": "retry-policy"}
            return [
                wish(names[field], {field: value})
                for field, value in sorted(details.items())
                if field in names
            ]
        if action == "replace":
            spec = decode_spec(details["spec"])
            if spec.name != reader.entry.name or spec.tenant != reader.entry.tenant:
                raise refuse(409, "identity", "a task keeps its name and tenant; submit another task instead")
            if spec == reader.effective.current:
                return []
            before = reader.effective.spec
            fresh = int(identity(spec, self.registry) != identity(before, self.registry))
            timed = (spec.schedule, spec.timezone) != (before.schedule, before.timezone)
            change = {"spec": details["spec"], "generation": fresh, "rescheduled": timed, "edited": True}
            return [wish("replace", change)]
        if action in ("normal", "unusual"):
            return [wish(action, {}, _judged(reader, action, details["run"]))]
        if action == "state":
            return [wish("replace", state_change(reader, details, self.registry))]
        if action == "discard":
            ids = merge.listed_letter_ids(reader.facts)
            return user_facts.erase_letters(
                reader.id, reader.facts, ids, writer=self.core.writer, key=uuid.uuid4().hex
            )
        if action == "retry":
            return self._retry(reader, details, wish, arguments["key"])
        raise refuse(400, "action", f"unknown action {action!r}")

    def _retry(self, reader: TaskReader, details: dict[str, Any], wish: Any, key: str) -> list[FactOf]:
        if any(details.get(name) for name in ("letters", "codes", "ids", "dead_letters")):
            letters = _chosen(reader.dead_letters(), details)
            if not letters:
                raise refuse(409, "no-letters", "no dead letter of this task matches; `errors` lists them")
            size = len(msgspec.json.encode(letters))
            if size > MAX_REPLAY:
                limit = f"at most {MAX_REPLAY >> 10} KiB of records can be replayed at once, these are {size >> 10}"
                remedy = (
                    "write them to a file with `collect errors`, and replay it with `collect retry --file`"
                )
                raise refuse(413, "too-many-letters", f"{limit}; {remedy}")
            run = run_name("letters", reader, f"{reader.id}|{key}")
            return [wish("letters", {"letters": letters}, run)]
        state = reader.state()[0]
        policy = {
            k: details[k]
            for k in ("strategy", "attempts", "delay", "max_delay")
            if details.get(k) is not None
        }
        facts = [wish("retry-policy", {"retry": policy})] if policy else []
        runs = [run for run in reader.runs() if run.state in ("failed", "cancelled", "partial")]
        if state in ("failed", "cancelled", "scheduled", "partial") and (runs or state == "cancelled"):
            origin = runs[-1].id if runs and runs[-1].state != "partial" else ""
            replay = next(
                (r for r in reader.desired.requests if r.kind == "letters" and r.run == origin), None
            )
            kind, values = ("letters", replay.arguments) if replay else ("retry", {"origin": origin})
            facts.append(wish(kind, values, run_name(kind, reader, f"{reader.id}|{key}")))
        elif not policy:
            raise refuse(409, "not-failed", f"the task is {state}; only failed or cancelled runs are retried")
        return facts


def _restart_if_corrected(reader: TaskReader, wish: Any, key: str) -> list[FactOf]:
    """Replace the open run of a quarantined task if the task was changed after that run was requested.

    A run keeps the spec with which it began, so resuming it would only repeat the fault. A retry continues from the
    same positions if the change allows that.
    """
    request = reader.work.next_request() if reader.desired.quarantine else None
    if request is None or request.kind == "letters":
        return []
    if not any(known.kind == "replace" and known.at_ms > request.at_ms for known in reader.facts.wishes):
        return []
    retry = run_name("retry", reader, f"{reader.id}|{key}")
    return [wish("abandon", {}, request.run), wish("retry", {"origin": request.run}, retry)]


def _judged(reader: TaskReader, verdict: str, run: str | None) -> str:
    """The run to mark as normal, or as unusual again. By default the last eligible run."""
    unusual = [name for name, past in reader.work.past.recent.items() if past.anomalies]
    runs = unusual if verdict == "normal" else sorted(reader.desired.normal)
    if runs and run in (None, *runs):
        return run or runs[-1]
    which = f"run {run[:64]!r} is not" if run else "no recent run is"
    state = "unusual" if verdict == "normal" else "marked as normal"
    raise refuse(409, "no-such-run", f"{which} {state}; `collect show TASK --runs` lists the runs")


def identity(spec: TaskSpec, registry: Registry) -> Any:
    """The parts of a spec that determine its result. Changing any of them starts a new generation."""
    source = _weighty("collector", spec.source, registry)
    transforms = [_weighty("transform", table, registry) for table in spec.transform]
    covers = None if spec.range is None else spec.range.field  # coverage refers to this field's values
    return (source, spec.sink, transforms, spec.mode, spec.incremental, covers, spec.isolated)


def _weighty(kind: str, table: PluginTable, registry: Registry) -> PluginTable:
    """The options of a plugin, without those that do not affect the result."""
    plugin = registry.find(kind, table["plugin"])
    if plugin is None:
        return table
    options, _ = to_current_spelling(plugin.Options, table)
    return {name: value for name, value in options.items() if name not in plugin.operational_options}


def _chosen(letters: list[DeadLetterItem], details: dict[str, Any]) -> list[dict[str, Any]]:
    """The dead letters to replay: the given ones that are still listed, possibly edited; or else those that match."""
    listed = {letter.id: letter for letter in letters}
    if details.get("letters"):
        return [
            {"id": item.get("id", ""), "record": item.get("record")}
            for item in details["letters"]
            if item.get("id") in listed
        ]
    codes, ids = set(details.get("codes") or ()), set(details.get("ids") or ())
    return [
        {"id": letter.id, "record": letter.record}
        for letter in letters
        if (not codes or letter.code in codes) and (not ids or letter.id in ids)
    ]
