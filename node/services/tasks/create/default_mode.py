"""Chooses the `mode` of a task that reads a log of messages by its offsets, and states none.

In the mode "full", each run replaces the copy by the messages that the log still has. So a new task is incremental. An
existing task keeps its mode, because another one would start it over. A checked task does not show whether "full" was
stated, so the mode is written into the task file before its check. That file may therefore have any shape.
"""

import copy
from dataclasses import dataclass
from typing import Any

from collect_node.plugin import Source
from collect_node.schema.spec import PluginTable
from node.services.tasks.storage.replicas import ReadTask, Replicas
from node.spec.check import CheckQueue, SpecChecker
from node.spec.connections import make_connection_key
from node.spec.problems import InvalidSpec
from node.spec.tenant_grants import DEFAULT
from plugins.catalog.capabilities import ReadsOffsets


@dataclass(eq=False, repr=False)
class DefaultModes:
    """Completes the task files of one request. `queue` runs the checks of the sender's tenant."""

    checker: SpecChecker
    queue: CheckQueue
    replicas: Replicas

    async def add_mode(self, task_file: Any) -> None:
        """Set `mode` in a submitted file that needs it. Raises Refused if it is unknown whether its name exists."""
        if self.lacks_mode(task_file):
            await self.choose_mode(task_file, await self._read_named_spec(task_file))

    def lacks_mode(self, task_file: Any) -> bool:
        """Check whether the file reads a log of messages, and states no mode."""
        if not isinstance(task_file, dict) or "mode" in task_file:
            return False
        source = task_file.get("source")
        if not isinstance(source, dict):
            return False
        if "plugin" not in source:  # its connection chooses the plugin
            key = make_connection_key(self._get_tenant(task_file), str(source.get("connection")))
            connection = self.checker.plugins.find_connection(key)
            source = {"plugin": connection.plugin} if connection else {}
        return self._reads_offsets(source)

    async def choose_mode(self, task_file: dict[str, Any], stored: dict[str, Any]) -> None:
        """Set the mode of a file that `lacks_mode`. `stored` is the spec of its task, and empty for a new one."""
        if self._reads_offsets(stored.get("source", {})):
            task_file["mode"] = stored.get("mode", "full")
            return
        try:
            tasks = await self.checker.check_file_async(copy.deepcopy(task_file) | {"mode": "incremental"}, self.queue)
        except InvalidSpec:  # it states something that needs full runs, such as `replace_by`, or has an error anyway
            return
        # A stated "replace" asks for a snapshot of the log.
        if all(table.get("mode") != "replace" for task in tasks for table in task.spec.sink):
            task_file["mode"] = "incremental"

    async def _read_named_spec(self, task_file: dict[str, Any]) -> dict[str, Any]:
        """Return the spec of the task with the name of the file, or of one of its `sinks`. Empty if there is none."""
        name = task_file.get("name")
        if not isinstance(name, str):
            return {}
        tenant = self._get_tenant(task_file)
        if "sinks" in task_file:
            name = min(await self.replicas.find_sink_tasks(name, tenant), default=name)
        named = await self.replicas.read_named_task(name, tenant, ReadTask)
        return named[1].spec if named else {}

    def _get_tenant(self, task_file: dict[str, Any]) -> str:
        return self.checker.token_tenant or str(task_file.get("tenant", DEFAULT))

    def _reads_offsets(self, source: PluginTable) -> bool:
        plugin = self.checker.plugins.registry.find_source(str(source.get("plugin")))
        return issubclass(plugin or Source, ReadsOffsets)
