"""What differs between the process of a node and that of a command. `RunPolicy` has what differs for a run.

The code that starts a process chooses one of the two policies below. `NetworkRules` carries it to the workers and the
plugins. All other code asks for the one field that it depends on.
"""

import msgspec


class ProcessPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """For whom a process works, and for how long."""

    has_caller_rights: bool
    """Plugins and steps may use what the user's account may: Unix sockets, AWS credentials, the environment, any SQL.

    A node works for others, so it allows only what an admin has granted.
    """
    is_attended: bool
    """A user waits for the result. So a failure is reported early instead of retried, and output is not logged."""
    is_temporary: bool
    """The node ends with the call. It has no other members, and its data directory and task ids do not last."""


NODE_POLICY = ProcessPolicy(has_caller_rights=False, is_attended=False, is_temporary=False)
CALLER_POLICY = ProcessPolicy(has_caller_rights=True, is_attended=True, is_temporary=True)
"""For commands that open plugins themselves, such as `collect copy`. `collect try` shows what a node would do."""
