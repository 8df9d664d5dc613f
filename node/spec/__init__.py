"""Checks the tasks that users submit and turns them into the canonical form that the mesh stores.

A task that passes has one canonical form: equal tasks have equal bytes. A task with errors is refused with
all of them at once, each with its JSON pointer, the value, what is allowed and a remedy.

    addresses    turns a path or URL into a source or a sink
    hosts        finds the server that a source or sink names, and its private addresses
    check        checks a task and returns its canonical form, or all of its errors
    model        what a check needs to know about the mesh; the base class of request bodies
    rules        rules that involve several fields or the mesh
    plugins      checks plugin names, options, secrets and paths
    outside_plugins   finds the options of a task that one version of a plugin does not have
    fields       checks that the transforms leave the fields that a sink needs
    due          fills in `{due}`, the time at which a run was due
    due_rules    checks a task with `{due}`, and the dates of `--due`
    days         recognises a task that loads days, and the runs that load the same day
    defaults     chooses the defaults of `overlap`, `catch_up` and `on_partition` for a task
    placeholders refuses placeholders that nothing fills in
    leftovers    warns of copies and buffers that an edit does not reach
    own_tables   finds a sink that would write into the tables of its source, and a copy that gets another source
    proxies      checks the option `proxy` of a source
    problems     collects the errors of a task; finds the fields in which two specs differ
    shape_keys   defines when two tasks have the same shape
    shapes       checks once what the tasks of a shape have in common
    plain_requests  separates the values of an API request that need no check
    effective    decodes stored specs; says where a run starts
    edits        applies later changes to a spec, and merges concurrent ones
    masks        conceals positions and cursors; keeps the masks of an edit that lost a conflict; lists their secrets
    sinks        splits a task with `sinks` into several; says where a sink writes
    streams      decides how each stream is collected, and narrows a spec to one stream
    stream_patterns   finds the tables of `[streams]` that apply to a stream
    stream_sources    builds the source of each endpoint, in a task with several endpoints of an API
    endpoint_rules    checks such a task
    stream_rules checks `[streams]`, `combine_streams` and the use of `{stream}`
    targets      turns a list into targets, and a task into that of one target
    target_templates  fills the untrusted values of a target into a source
    target_rules checks a task with `[targets]`
    delete_rules refuses `on_delete` in an incremental task that cannot find deleted rows
    kept_history lets a reload remove the rows that were kept despite `on_delete`
    upgrade_gates refuses the features that a member would misread during a rolling upgrade
    write_modes  decides whether a run may write to a destination that has rows
    steps        checks `[[steps]]`
    dependencies orders tasks by their `after`, and finds cycles
    functions    decides which Python functions a task may run
    connections  checks a named connection, and decides what a task may do with it
    connector_config  checks the `config` of a connector against its JSON Schema
    diff_tasks   defines the hidden task that compares a source with its sinks
    endpoints    describes in a few words where a task reads and writes
    schedule     computes the next run of a schedule
    intervals    finds the constant interval of a schedule, by which windows of `{due}` meet
    units        parses durations, sizes and rates
    toml         reads a task in TOML
    credentials  finds credentials that a task holds as plain text
    tenant_grants  the folders and secrets that an isolated tenant may use

May import `plugins`, `state`, `collect_node.schema` and `node.base.problems`.
"""
