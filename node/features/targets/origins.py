"""Describes where the rows of a target come from, as digests, so that the next run notices a change."""

from msgspec.structs import replace

from node.execution.host.job_info import JobInfo
from node.execution.pipeline.bookmarks import hash_parts
from node.execution.pipeline.task_identity import hash_transforms
from node.spec.connections import CONNECTION_KEYS, strip_connection_url
from node.spec.effective import drop_operational_options
from plugins.catalog.capabilities import ServerIdentity

_SELECTORS = ("table", "schema")


def hash_source(info: JobInfo, template: JobInfo | None = None) -> str:
    """Hash the options of the source. No edit tells of the other options of a command, so they count too."""
    spec = info.undated.spec
    options = drop_operational_options(info.source_class, strip_connection_url(spec.source))
    options = {name: value for name, value in options.items() if name not in info.source_class.stream_filters}
    if info.job.run_policy.tracks_edits:
        return hash_parts(options)
    # Leave out a table or schema that is the same for all targets, so that the digest does not depend on whether a
    # table is copied alone or with others.
    if template and info.job.past and options.keys() & _SELECTORS:  # the request is the same for one table and for all
        fixed = {name for name in _SELECTORS if options.get(name) == template.spec.source.get(name)}
        options = {name: options[name] for name in options.keys() - fixed} | {"request": info.job.past.request}
    field = spec.incremental and spec.incremental.field
    return hash_parts(options, spec.mode, field, hash_transforms(replace(spec, streams={})))


def hash_reading(info: JobInfo, table: str, server: ServerIdentity) -> str:
    """Hash what is read from a server, and how, but not its address. `table`: "" if the job has only one."""
    spec = info.undated.spec
    ignored = ("url", *CONNECTION_KEYS, *info.source_class.stream_filters)
    options = drop_operational_options(info.source_class, spec.source)
    options = {name: value for name, value in options.items() if name not in ignored}
    field = spec.incremental and spec.incremental.field
    return hash_parts(options, server.schema, table, spec.mode, field, hash_transforms(replace(spec, streams={})))
