"""Names the owner of a destination that the sites of a task share; see `PluginContext.site`."""


def name_owner(task: str, site: str) -> str:
    """Return the same text for all sites of a task. The task id of a site is that of the task, with a suffix."""
    return f"{task.rpartition('-')[0]} (sites)" if site else task
