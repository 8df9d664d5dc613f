"""Sites: nodes that only dial out, run the tasks of a main mesh, and deliver their records to it.

docs/operate/sites.md describes them for users.

    protocol  what the two sides send each other to join and to compare
    jobs      the receiver, which runs in a worker of the main mesh
    main      the service of the main mesh
    uplink    the service of a site

`node.services.catalog` lists the two services, and `node.job_catalog` the receiver. The engine owns the parts that it
needs itself: `node.spec.site_rules`, `node.execution.host.buffer_sink` and `node.execution.remote.deliveries`. Other
services ask about sites with `node.base.site_calls`. Commands, alerts and task views only display sites, so they stand
with their own kind.

May import all that a service may import.
"""
