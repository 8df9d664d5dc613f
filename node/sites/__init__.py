"""Sites: nodes that only dial out, run the tasks of a main mesh, and deliver their records to it. See docs/sites.md.

    protocol  what the two sides, their workers and the other services send each other
    spec      checks a task with `sites`
    jobs      what runs in a worker: the sink at a site, the receiver in the main mesh, and comparisons
    main      the service of the main mesh
    uplink    the service of a site

`node.services.catalog` lists the two services. The engine reaches all other parts through `EXTENSIONS`; see
`node.extensions`. Commands, alerts and task views only display sites, so they stand with their own kind.

May import all that a service may import.
"""

EXTENSIONS = {
    "job:receive": "node.sites.jobs.receiver:DeliveryReceiver",
    "job:serve-source": "node.sites.jobs.source_server:SourceServer",
    "buffer:sink": "node.sites.jobs.buffer_sink:BufferSink",
    "buffer:fields": "node.sites.jobs.site_field:free_site_field",
    "buffer:calls": "node.sites.protocol.buffer_calls:BUFFER_CALLS",
    "buffer:log-gap": "node.sites.protocol.buffer_calls:ReportLogGap",
    "sites:check-task": "node.sites.spec.checks:check_site_rules",
    "sites:check-source": "node.sites.spec.checks:check_site_source",
    "sites:check-sink": "node.sites.spec.checks:check_site_sink",
    "sites:diff-subject": "node.sites.jobs.comparison:SiteSubject",
    "sites:diff-rows": "node.sites.jobs.comparison:SiteRows",
}
