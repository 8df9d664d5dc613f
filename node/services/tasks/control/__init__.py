"""What a user can ask of a task that exists.

These files turn an action into commands, and write nothing:

    states         pauses, resumes, cancels or deletes it
    runs           runs, refreshes, reloads, backfills or retries it
    due_runs       runs it for past times
    cancel_run     cancels one run
    edits          changes its spec
    cursors        moves or forgets its cursor
    letters        replays or discards its dead letters
    sites          does these at its sites
    targets        does these for its targets; refuses what does not go together with them

The way of a request to them is:

    routes         the routes for one task
    many           the routes for all tasks that match a filter
    bulk           writes one command for all such tasks of a submission
    tenants        pauses and resumes a tenant
    target_routes  lists the targets of a task, and erases one
    assigned       at a site: creates and changes the tasks that the main mesh has assigned
    options        the arguments of all actions
    loss_checks    asks what an action would destroy
    changer        on a replica: checks the action, and writes its commands
"""
