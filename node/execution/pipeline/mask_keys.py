"""Stops a table whose hashes would be made with another key than those that its sinks hold already.

A binding has a salted, slow hash of the key of a `hash` mask, and is kept in `BoundNames.bound`. There are two kinds:

    of a run     A run binds its keys when it begins, unless the runs before it had the same. Its shards and its retries
                 must use them. A replay and a comparison must use those of the run that the sink has published.
    of a table   If the sinks keep earlier rows, the first rows bind their keys for the whole generation, and in a
                 change stream until the table is refreshed. A reload does not end that, because it keeps rows.

The identity in a sink repeats the bindings. They serve a command or a task that does not have the state of the copy.

Invariant: the hashes that a task has made with one secret since a table was last replaced all have the same key.
"""

import functools
import hashlib
from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import replace

from collect_node.plugin import Batch, Permanent, SinkHistory, Transform
from collect_node.schema.spec import PluginTable
from node.execution.host.plugins import JobPlugins
from node.spec.streams import find_last_reset
from plugins.changes.stops import MASK_KEY_CODE

_ITERATIONS = 100_000
"""Of PBKDF2 (RFC 8018): some tens of milliseconds, once in a process for each task and key."""
_PREFIX = "(mask key) "
"""Begins the name under which a binding is kept. Its JSON follows."""


class KeyBinding(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`salt` is stored, because a task that is moved may get another id.

    `run`: the run that has made it. `generation`: None for the binding of a run. `reset`: see `TableRules.refreshed`.
    """

    secret: str
    salt: str
    check_value: str
    run: str
    generation: int | None = None
    reset: int = 0

    def has_key(self, key: str) -> bool:
        return _compute_check_value(key, self.salt) == self.check_value


def bind_run_keys(plugins: JobPlugins) -> None:
    """Bind the keys to a run that has not written a row yet."""
    if not plugins.follows_log:
        for secret in filter(None, map(_get_secret_name, plugins.spec.transform)):
            _bind_run_key(plugins, secret, plugins.read_first_secret(secret))


def bind_mask_keys(plugins: JobPlugins, transforms: Sequence[Transform], batch: Batch, published: str | None) -> None:
    """Bind the keys of the job's transforms to the table of a batch. Raises Permanent if it has other ones.

    `published`: for a replay or a comparison, the run that the sink has published, or "" if it cannot tell.
    """
    job = plugins.job
    table = batch.stream if plugins.follows_log else plugins.stream_name  # a replay cannot name a single stream
    for step, secret, key in _iter_mask_keys(plugins, transforms, table):
        known = [binding for binding in list_bindings(plugins, table) if binding.secret == secret]
        reset = find_last_reset(job.stream_resets, table) if plugins.captures_changes else 0
        of_table = _select_of_table(known, job.generation, reset) if _keeps_rows(plugins) else []
        of_run = _select_of_run(known, job.sink_run if published is None else published)
        if not all(binding.has_key(key) for binding in of_table or of_run):
            raise _explain_changed_key(plugins, table, secret)
        if job.letter_runs and job.passed[batch.end - 1] > step and _keeps_rows(plugins):
            _check_masked_letter(known, job.letter_runs[batch.end - 1], key)
        if _keeps_rows(plugins) and not of_table:
            binding = _create_binding(plugins, secret, key, job.key.run)
            _record_binding(plugins, table, replace(binding, generation=job.generation, reset=reset))
        if job.letters and not plugins.follows_log:  # the sink then names the replay as its published run
            _bind_run_key(plugins, secret, key)


def adopt_bindings(plugins: JobPlugins, stored: Sequence[KeyBinding], history: SinkHistory, *, is_kept: bool) -> None:
    """Bind the keys of the rows that a sink has published. `stored`: from its identity.

    `is_kept`: bind them to the table, and not to the runs.
    """
    for secret in sorted({binding.secret for binding in stored} if history.run else ()):
        known = [binding for binding in stored if binding.secret == secret]
        for binding in _select_of_table(known, history.generation, 0) or _select_of_run(known, history.run):
            generation = plugins.job.generation if is_kept else None
            adopted = replace(binding, run=binding.run if is_kept else "", generation=generation)
            _record_binding(plugins, plugins.stream_name, adopted)


def list_bindings(plugins: JobPlugins, table: str) -> list[KeyBinding]:
    names = dict.fromkeys(name for name in plugins.binder.list_bound_names(table) if name.startswith(_PREFIX))
    return [msgspec.json.decode(name.removeprefix(_PREFIX), type=KeyBinding) for name in names]


def has_mask_keys(plugins: JobPlugins) -> bool:
    return any(map(_get_secret_name, plugins.spec.transform))


def _get_secret_name(table: PluginTable) -> str:
    """Return the name of the secret with which a transform hashes; "" if there is none."""
    return table["mask_key"]["secret"] if table["plugin"] == "fields" and table.get("mask_key") else ""


def _iter_mask_keys(plugins: JobPlugins, transforms: Sequence[Transform], table: str) -> Iterator[tuple[int, str, str]]:
    """Yield the index of each transform that may hash a field of this table, and the name and value of its secret."""
    for index, (step, transform) in enumerate(zip(plugins.spec.transform, transforms, strict=True)):
        if (secret := _get_secret_name(step)) and (not table or _hashes_table(plugins, transform, table)):
            yield index, secret, transform.options.mask_key


def _hashes_table(plugins: JobPlugins, transform: Transform, table: str) -> bool:
    binder = plugins.binder
    shared = {use.name for use in binder.describe_stream(table).uses if use.is_shared}
    hashed = [name for name, kind in transform.options.mask.items() if kind == "hash"]
    has_field = any(name not in shared or binder.is_bound(table, name) for name in hashed)
    return has_field and transform.options.stream in ("", table)


def _keeps_rows(plugins: JobPlugins) -> bool:
    return plugins.job.mode != "full" or any(map(plugins.keeps_deleted_rows, range(len(plugins.spec.sink))))


def _select_of_table(known: Sequence[KeyBinding], generation: int, reset: int) -> list[KeyBinding]:
    own = [binding for binding in known if binding.generation == generation]
    reset = max([reset, *(binding.reset for binding in own)])  # a replay of dead letters knows no resets
    return [binding for binding in own if binding.reset == reset]


def _select_of_run(known: Sequence[KeyBinding], run: str) -> list[KeyBinding]:
    return _select_latest([binding for binding in known if binding.generation is None], run)


def _select_latest(known: Sequence[KeyBinding], run: str) -> list[KeyBinding]:
    """Select the last bindings that were made up to a run; "": up to now."""
    earlier = [binding for binding in known if binding.run <= run or not run]
    latest = max((binding.run for binding in earlier), default="")
    return [binding for binding in earlier if binding.run == latest]


def _check_masked_letter(known: Sequence[KeyBinding], run: str, key: str) -> None:
    """Raise Permanent if a dead letter of this run has the hashes of another key. It may outlive a full refresh."""
    for binding in _select_latest([binding for binding in known if binding.generation is not None], run):
        if not binding.has_key(key):
            raise Permanent(
                f"a dead letter of run {run} was masked with an earlier value of the mask_key {binding.secret}, so "
                "its hashes differ from those in the sink; delete it with `collect task errors TASK --discard`",
                code=MASK_KEY_CODE,
            )


def _bind_run_key(plugins: JobPlugins, secret: str, key: str) -> None:
    """Record only a change, so that the bindings do not grow with the number of runs."""
    run = plugins.job.sink_run
    known = [binding for binding in list_bindings(plugins, plugins.stream_name) if binding.secret == secret]
    current = _select_of_run(known, run)
    if not current or (current[0].run != run and not all(binding.has_key(key) for binding in current)):
        _record_binding(plugins, plugins.stream_name, _create_binding(plugins, secret, key, run))


def _create_binding(plugins: JobPlugins, secret: str, key: str, run: str) -> KeyBinding:
    salt = hashlib.blake2b(plugins.job.key.task.encode(), digest_size=8).hexdigest()
    return KeyBinding(secret=secret, salt=salt, check_value=_compute_check_value(key, salt), run=run)


def _record_binding(plugins: JobPlugins, table: str, binding: KeyBinding) -> None:
    plugins.binder.record_match(table, _PREFIX + msgspec.json.encode(binding).decode())


def _explain_changed_key(plugins: JobPlugins, table: str, secret: str) -> Permanent:
    command = plugins.format_run_command("").rstrip()
    if _keeps_rows(plugins):
        command = plugins.format_run_command("--full-refresh", table if plugins.binder.has_several_streams else "")
    return Permanent(
        f"the mask_key {secret} has changed since the earlier rows were masked, so equal values would get "
        f"different hashes; restore its earlier value, or run `{command}` to hash all rows again",
        code=MASK_KEY_CODE,
    )


@functools.lru_cache(maxsize=1024)
def _compute_check_value(key: str, salt: str) -> str:
    return hashlib.pbkdf2_hmac("sha256", key.encode(errors="surrogatepass"), salt.encode(), _ITERATIONS, 8).hex()
