"""Stops a table whose hashes would be made with another key than those that its sinks hold already.

The first rows of a table bind each key of a `hash` mask: `BoundNames.bound` gets a salted, slow hash of its value. The
binding holds for one generation, and in a change stream until the table is refreshed. A reload does not end it, because
a reload keeps rows. A full run that replaces its whole result binds nothing.

Invariant: the hashes that a task has made with one secret since the last full refresh of a table all have the same key.
"""

import functools
import hashlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from collect_node.plugin import Permanent, Transform
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.sink_check import keeps_deleted_rows
from node.spec.streams import find_last_reset
from plugins.changes.stops import MASK_KEY_CODE

_ITERATIONS = 100_000
"""Of PBKDF2 (RFC 8018): some tens of milliseconds, once in a process for each task and key."""


class _Binding(NamedTuple):
    """`reset`: see `TableRules.refreshed`. `salt` is stored, because a task that is moved may get another id."""

    reset: int
    salt: str
    check_value: str


def bind_mask_keys(plugins: JobPlugins, transforms: Sequence[Transform], stream: str) -> None:
    """Bind the keys of the job's transforms to a stream that gets rows. Raises Permanent if it has other ones."""
    keeps_rows = any(keeps_deleted_rows(plugins, index) for index in range(len(plugins.spec.sink)))
    if keeps_rows or plugins.job.mode != "full":
        for secret, key in _iter_mask_keys(plugins, transforms, stream):
            _bind_mask_key(plugins, stream, secret, key)


def _iter_mask_keys(plugins: JobPlugins, transforms: Sequence[Transform], stream: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the value of each secret with which a field of this stream may be hashed."""
    binder = plugins.binder
    for table, transform in zip(plugins.spec.transform, transforms, strict=True):
        if table["plugin"] == "fields" and table.get("mask_key") and transform.options.stream in ("", stream):
            shared = {use.name for use in binder.describe_stream(stream).uses if use.is_shared}
            hashed = [name for name, kind in transform.options.mask.items() if kind == "hash"]
            if any(name not in shared or binder.is_bound(stream, name) for name in hashed):
                yield table["mask_key"]["secret"], transform.options.mask_key


def _bind_mask_key(plugins: JobPlugins, stream: str, secret: str, key: str) -> None:
    job = plugins.job
    prefix = f"(mask key {secret}, generation {job.generation}) "
    names = plugins.binder.list_bound_names(stream)
    known = [_parse_binding(name.removeprefix(prefix)) for name in names if name.startswith(prefix)]
    reset = find_last_reset(job.stream_resets, stream) if plugins.captures_changes else 0
    reset = max([reset, *(binding.reset for binding in known)])  # a replay of dead letters knows no resets
    current = [binding for binding in known if binding.reset == reset]
    if any(_compute_check_value(key, binding.salt) != binding.check_value for binding in current):
        command = plugins.format_run_command("--full-refresh", stream if plugins.binder.has_several_streams else "")
        raise Permanent(
            f"the mask_key {secret} has changed since the earlier rows were masked, so equal values would get "
            f"different hashes; restore its earlier value, or run `{command}` to hash all rows again",
            code=MASK_KEY_CODE,
        )
    if not current:
        salt = hashlib.blake2b(job.key.task.encode(), digest_size=8).hexdigest()
        plugins.binder.record_match(stream, f"{prefix}{reset} {salt} {_compute_check_value(key, salt)}")


def _parse_binding(text: str) -> _Binding:
    reset, salt, check_value = text.split()
    return _Binding(int(reset), salt, check_value)


@functools.lru_cache(maxsize=1024)
def _compute_check_value(key: str, salt: str) -> str:
    return hashlib.pbkdf2_hmac("sha256", key.encode(errors="surrogatepass"), salt.encode(), _ITERATIONS, 8).hex()
