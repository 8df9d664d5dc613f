"""Alerts: finds problems, groups them by cause, and notifies each receiver once for the whole mesh.

    service    scans the tasks on every node, and has one of them send the messages
    settings   receivers, rules and waiting times
    symptoms   what is wrong with one task; groups of symptoms with one cause
    scan       looks at the tasks that this node stewards
    checked    the tasks that a scan has found fresh, or equal to their source
    recent     whether the failures among the latest one-off tasks are rare
    stalls     finds tasks that no node can run, and runs that make no progress
    outages    the sources and sinks for which a backlog waits
    hosts      finds hosts that fail where others succeed
    change_lag finds tasks that are far behind a log, and measures their replication slots
    backlogs   measures the unread records of tasks that read a log of messages
    sites      the problems of sites
    raised     the alerts of plugins
    lifecycle  when an alert fires and resolves, and when a message is due
    steward    gathers the groups of all nodes, and sends the messages
    store      alerts, deliveries and silences as shared records
    messages   the bodies that receivers get
    delivery   webhook, Alertmanager, e-mail and Apprise
    routes     /v1/alerts and /v1/silences

Every open alert about a task is also a concern of the mesh's health, whichever rule raised it.

Symptoms are not events: every scan reads them from the ledgers, so none are lost when a node dies. Only the
alerts of plugins are kept in memory.

The steward tells all members "sending" before a message and "sent" after it. A successor that finds only "sending"
sends the message again, marked as a possible repeat. During a network partition, each side has a steward, and both may
send.

One member stewards all alerts, instead of one steward for each group: a round then costs one call to each node.
"""
