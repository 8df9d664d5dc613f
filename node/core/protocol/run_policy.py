"""What differs between a run of a mesh's task and a run of `collect copy`. See also `ProcessPolicy`.

`Job.run_policy` is one of the two policies below. The engine asks for the one field that it depends on.
"""

import msgspec

from collect_node.schema.spec import DEFAULT_ATTEMPTS


class RunPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """What a run can rely on, and what it must find out or store by itself."""

    keeps_state_in_sink: bool
    """Whether the sink must keep the run's state, because the next run may start with an empty ledger.

    This happens, for example, in a fresh container. The cursor, the bound names and the count of rejected rows are then
    stored in the sink, and a request such as a refresh ends with its run. Otherwise the ledger has them, and a request
    stays due until a run has published it.
    """
    tracks_edits: bool
    """Whether the options change only by an edit, which has a revision and was checked for losses.

    Otherwise any run may come with other options, and must compare them with the digests in the sink.
    """
    inspects_sinks_first: bool
    """Whether the sinks are inspected before the run, so that the user can be asked about rows that are in the way.

    Otherwise the run itself stops at such rows, and offers to accept the sink or to take it over.
    """
    shares_target_list: bool
    """Whether all shards use the list of targets that the sink stores, which the first shard refreshes.

    Otherwise each shard reads the list itself, because other copies may store theirs in the same place.
    """
    awaits_new_logins: bool
    """Whether a refused login may get a new password while its task waits."""
    default_attempts: int
    """The number of attempts for a task that does not set it.

    With the default delays, five attempts outlast a failure of 15 seconds.
    """


TASK_POLICY = RunPolicy(
    keeps_state_in_sink=False,
    tracks_edits=True,
    inspects_sinks_first=False,
    shares_target_list=True,
    awaits_new_logins=True,
    default_attempts=DEFAULT_ATTEMPTS,
)
COPY_POLICY = RunPolicy(
    keeps_state_in_sink=True,
    tracks_edits=False,
    inspects_sinks_first=True,
    shares_target_list=False,
    awaits_new_logins=False,
    default_attempts=5,
)
