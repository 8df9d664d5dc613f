"""Writes the task of a case, and controls it as its user would."""

import json
import re
from typing import Any

import msgspec

from collect_node import Client, ProblemError
from collect_node.schema.sites import SiteTask
from collect_node.schema.tasks import TERMINAL, DeadLetterItem, Task
from tests.combinations.cases import Case
from tests.combinations.mesh import Mesh, poll
from tests.combinations.sinks import SITE, TARGET, TWIN
from tests.combinations.sources import SOURCES, TABLE, TWIN_TABLE
from tests.combinations.transforms import TRANSFORMS


def build_spec(case: Case, source: dict[str, Any], sink: dict[str, Any], key: str) -> dict[str, Any]:
    """Return a task without a name. `key`: its name in the sink."""
    spec: dict[str, Any] = {"source": source, "sink": sink, "transform": _list_transforms(case)}
    spec["expect"] = {"anomalies": False}
    if case.mode != "full":
        spec["mode"] = "incremental"
    if case.has_cursor and case.source != "python":
        spec["incremental"] = {"field": "version"}
    if case.follows_log:
        source["idle_timeout"] = "never" if case.mode == "continuous" else 0.1
    sink.update(_choose_write_options(case, key))
    if case.scope == "many-tables" and sink.get("mode") == "upsert" and "key" not in sink:
        spec["streams"] = {"other*": {"mode": "replace"}}  # they have no primary key
    if case.has_endpoints:
        spec["streams"] = {TABLE: {"source": {"url": f"/{TABLE}"}}}
    if case.on_delete != "default":
        sink["on_delete"] = case.on_delete
    if gaps := _list_modelled_gaps(case):
        spec["expect"]["dismiss"] = gaps
    if case.route == "site":
        spec["sites"] = {}
    if case.scope == "all-tables" and case.copies_in_groups:
        spec["limits"] = {"timeout": "1h"}  # that takes shards; the scope "many-tables" tests the group
    return spec


def _list_modelled_gaps(case: Case) -> list[str]:
    """List the gaps that the task may have, and for which the model says exactly what the sink holds."""
    gaps = []
    if case.has_cursor and case.on_delete in ("delete", "soft_delete"):
        gaps.append("unapplied-deletes")
    if case.has_cursor and case.route == "targets" and "rename_column" in case.events:
        gaps.append("unfilled-columns")  # the earlier rows of a target do not get a new column
    return gaps


def _choose_write_options(case: Case, key: str) -> dict[str, Any]:
    """Return the `mode` and the `key` that the task states for its sink."""
    options: dict[str, Any] = {}
    if case.has_key and not case.states_key:
        return options

    if case.has_key and not case.follows_log:
        options["mode"] = "upsert"
    elif case.has_cursor:
        options["mode"] = "append"
    if key and (case.key != "primary-key" or case.kind in ("file", "api")):
        options["key"] = ["_target", key] if case.route == "one-result" else [key]
    return options


def build_target_sections(source: dict[str, Any], twin: dict[str, Any]) -> dict[str, Any]:
    """Return `[targets]` and `[source]` for two sources that differ in the name of their folder or database."""
    text = json.dumps(source)
    words = zip(*(re.findall(r"[\w-]+", each) for each in (text, json.dumps(twin))), strict=True)
    [(place, twin_place)] = {pair for pair in words if pair[0] != pair[1]}
    values = [{"id": TARGET, "place": place}, {"id": TWIN, "place": twin_place}]
    return {"targets": {"values": values}, "source": json.loads(text.replace(place, "{target.place}"))}


def build_merge_sections(source: dict[str, Any]) -> dict[str, Any]:
    """Return `[targets]` and `[source]` for two tables of one database."""
    values = [{"id": TARGET, "table": TABLE}, {"id": TWIN, "table": TWIN_TABLE}]
    return {"targets": {"values": values}, "source": source | {"table": "{target.table}"}}


def _list_transforms(case: Case) -> list[dict[str, Any]]:
    key_column = SOURCES[case.source].key_column
    options = dict(TRANSFORMS[case.transform].options)
    if case.transform == "filter" and case.source.startswith("postgresql") and case.route == "direct":
        options["where"] = "qty >= 2 + hour(TIMESTAMPTZ '2024-01-01 00:00:00+00')"  # 10 in the zone of the server
    steps = []
    if case.key == "transformed-key":
        steps.append({"plugin": "fields", "compute": {"ref": f"'k' || {key_column}"}})
    if "keep" in options:
        options["keep"] = sorted({*options["keep"], key_column, *["ref"] * len(steps)})
        if case.route == "one-result":  # a scope gets the column after the transforms
            options["keep"].append("_target")
    if options:
        steps.append({"plugin": "fields", **options})
    if case.source == case.sink == "mongodb" and case.key == "other-key":  # an upsert cannot change an _id
        steps.append({"plugin": "fields", "rename": {"_id": "_source_id"}})
    return steps


def _has_stop(seen: SiteTask) -> bool:
    """Check whether the main mesh has stopped a table or the whole delivery. The site tells of its own stops."""
    return seen.blocked or "tries a new load" in (seen.error or "")


class TaskDriver:
    """Edits go to the main node. Runs are started and watched on the node that collects, which may be the site."""

    def __init__(self, case: Case, mesh: Mesh, spec: dict[str, Any]) -> None:
        self._case = case
        self._main = mesh.main
        self._collector: Client = mesh.site if case.route == "site" else mesh.main
        self._name: str = spec["name"]
        self._id = ""
        self.spec = spec

    def submit(self) -> None:
        """Submit the task, which starts its first run. Raises ProblemError if it is refused."""
        self._id = self._main.submit_task(self.spec).id
        if self._case.route == "site":
            tasks = poll(lambda: [task for task in self._collector.iter_tasks() if task.name == self._name])
            assert tasks, f"the site does not take the task: {self._main.get_site(SITE).problems}"
            self._id = tasks[0].id

    def fetch_task(self) -> Task:
        return self._collector.get_task(self._id)

    def start_run(self) -> None:
        """Start a run, unless the task is continuous and has one."""
        if self._case.mode != "continuous":
            self.wait_for_run()
        if self._case.mode != "continuous" or self.fetch_task().state in TERMINAL:
            self._collector.start_run(self._id)

    def wait_for_run(self) -> None:
        assert poll(lambda: self.fetch_task().state in TERMINAL), self._collector.explain_task(self._id)

    def find_stop(self) -> str:
        """Return the reason for which the task or one of its tables has stopped, or ""."""
        task = self.fetch_task()
        reasons = [stream.error for stream in task.streams if stream.state == "failed"]
        tables = task.changes.tables if task.changes else []
        reasons += [table.reason for table in tables if table.state == "stopped"]
        if task.state in ("failed", "cancelled", "paused"):
            reasons.append(task.reason or task.state)
        if self._case.route == "targets" and task.run:
            reasons.append(task.run.error)
        if self._case.route == "site":
            assigned = self._main.get_site(SITE).tasks
            reasons += [seen.error for seen in assigned if seen.name == self._name and _has_stop(seen)]
        return "; ".join(filter(None, reasons))

    def edit(self, **changes: Any) -> None:
        """Change keys of the task, and wait until the collecting node has them."""
        revision = self.fetch_task().revision
        self.spec |= changes
        self._main.replace_task(self._name, self.spec, yes=True)
        assert poll(lambda: self.fetch_task().revision > revision), "the edit does not arrive"

    def refresh(self) -> None:
        """Start a full refresh, and wait until it has begun."""
        before = self.fetch_task().run
        self._main.control_task(self._name, "run", {"full_refresh": True}, yes=True)
        assert poll(lambda: (run := self.fetch_task().run) and before and run.id != before.id), "no refresh begins"

    def list_dead_letters(self) -> list[DeadLetterItem]:
        return self._collector.list_dead_letters(self._id).items

    def discard_dead_letters(self) -> None:
        self._collector.discard_dead_letters(self._id, yes=True)

    def retry(self) -> None:
        """Retry the last run. Raises ProblemError if there is nothing to retry."""
        self._collector.control_task(self._id, "retry")
        self.wait_for_run()

    def replay(self, price: int, *, yes: bool) -> None:
        """Correct all dead letters as they are shown, and replay them. Raises Unconfirmed if the node asks."""
        shown = self.list_dead_letters()
        letters = [{"id": letter.id, "record": letter.record | {"price": str(price)}} for letter in shown]
        self._collector.control_task(self._id, "retry", {"letters": letters}, yes=yes)
        self.wait_for_run()

    def repair(self) -> None:
        target = TARGET if self._case.route == "targets" else None
        result = self._main.diff(self._name, repair=True, target=target, yes=True)
        assert result.state in ("equal", "repaired"), result

    def describe_task(self) -> str:
        """Return all that the collecting node shows about the task, and what the main node shows about its site."""
        client = self._collector
        shown = [self.fetch_task(), client.get_task_log(self._id, full=True), client.list_errors(self._id)]
        shown += [self.list_dead_letters(), client.group_dead_letters(self._id), self._main.list_sites()]
        return msgspec.json.encode(shown).decode()

    def delete(self) -> None:
        """Delete the task, so that it stops reading."""
        try:
            self._main.delete_task(self._name, yes=True)
        except ProblemError as error:
            if error.problem.status != 404:
                raise
