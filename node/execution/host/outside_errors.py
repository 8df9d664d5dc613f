"""Attributes an exception or a hang to the outside plugin that has caused it."""

import asyncio
import traceback
from collections.abc import Iterable

from collect_node._plugin.blocking import locate_plugin_line
from collect_node._plugin.notices import as_warning
from collect_node.plugin import CollectError, Sink, Source
from node.core.protocol.jobs import JobStep
from node.execution.host.notices import JobNotices
from plugins.catalog.registry import format_plugin_error, list_plugin_packages

SHUTDOWN_TIMEOUT = 30.0
"""Seconds that a job waits for `shutdown` of an outside plugin."""
_running_shutdowns: set[asyncio.Task[BaseException | None]] = set()
"""Keeps the calls that a job has given up on, because the event loop refers to its tasks only weakly."""


def describe_error_line(error: BaseException, plugins: Iterable[type]) -> str:
    """Return " (file:line in function)" for the last line of these plugins that an exception has passed; else ""."""
    packages = set[str]().union(*map(list_plugin_packages, plugins))
    line = locate_plugin_line(traceback.walk_tb(error.__traceback__), packages)
    return f" ({line})" if line else ""


async def shut_down_outside_plugin(
    plugin: Source | Sink, step: JobStep, plugin_class: type, notices: JobNotices
) -> None:
    """Call `shutdown` with a time limit. An error or a hang becomes a warning, because no commit depends on it.

    The job does not wait for a call that it has cancelled. If that call is blocked in a thread, it becomes an
    `OverdueCall`, and the node ends the worker.

    Args:
        plugin: The instance. It may be a wrapper, such as a sink that routes changes to several tables.
        step: Names the plugin.
        plugin_class: The class that is registered under that name.
        notices: Receives the warning.

    """
    call = asyncio.create_task(_call_shutdown(plugin))
    _running_shutdowns.add(call)
    call.add_done_callback(_running_shutdowns.discard)
    try:
        has_returned, _ = await asyncio.wait([call], timeout=SHUTDOWN_TIMEOUT)
    finally:
        call.cancel()

    if not has_returned:
        problem = f"did not return from shutdown within {SHUTDOWN_TIMEOUT:g} s; give its connections a timeout"
    elif call.cancelled() or (error := call.result()) is None:
        return
    else:
        reason = str(error) if isinstance(error, CollectError) else format_plugin_error(error)
        problem = f"failed in shutdown{describe_error_line(error, [plugin_class])}: {reason}"

    warning = f"the {step} {problem}"
    notices.report(as_warning(warning))
    notices.log_event(notices.mask_text(warning), level="warning")


async def _call_shutdown(plugin: Source | Sink) -> BaseException | None:
    try:
        await plugin.shutdown()
    except (Exception, SystemExit) as error:  # noqa: BLE001 -- a task that raised SystemExit would stop the event loop
        return error
    return None
