"""The implementation of the plugin API, and the code that the node shares with the built-in plugins. It is private.

Plugins of other packages import from `collect_node.plugin`, which exports the part that we promise to keep. Everything
else here may change in any version. It is in this package, and not in `plugins`, because the public classes or the
client are built on it, and both can be installed without the node.

    base          the base classes, and the rules for positions and commits
    blocking      runs the plain methods of a source or a sink in a thread
    capabilities  the optional base classes, such as `Erasable`; `traits` describes a sink by them
    data          records, batches, plans and checkpoints
    evolution     fits batches to the columns of a destination
    changes       the batches and positions of change data capture
    copies        reading a destination back and repairing it, for `collect diff`
    runs          which run replaces which, and which writer may commit
    final_state   what a source with one shard passes on in its last position
    bookmarks     the cursors that a sink stores with its rows
    tables        the options, column rules and errors of table sinks
    journal       decides commits and publications, for a sink that keeps its state in one document
    outdated      looks up the stored rows of replayed or removed records
    context       what the node provides to a plugin
    errors        what a plugin raises; `remedies` has the actions that an error can offer
    faults        an error as a value, as reports and the API carry it
    local_faults  which errors may lie with the host, so that another one is tried
    notices       a warning or a schema change as a value
    outcomes      what a notice does to its run, and the list of all doubts and gaps
    old_texts     converts the errors and warnings that old releases have stored as plain texts
    options       declaring and checking options
    state_format  refuses the state that another version has left in a destination
    system        the URLs of a system, for commands, connections and the page

`time_zones`, `hosts` and `tree` have tools for time zones, hosts and files, and `duplicate_keys` finds JSON objects
that repeat a key. Types and values are in `collect_node._data`.
The node and the client share `functions`, which calls a user's function, and `packing`, which encodes values for
another process.

docs/internals/sink-state.md defines generation, identity, bookmark and scope.
"""
