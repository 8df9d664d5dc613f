"""Serves the external stores: mirrors of the tasks in SQL and MongoDB, intake and events over RabbitMQ.

    rows      a task as the rows of a mirror, and which of them a store lacks
    mirror    which tasks are written when, and the comparison for `collect cluster verify`
    sql       the rows in MySQL, MariaDB or PostgreSQL
    mongodb   the rows with their details, as documents
    rabbitmq  what the two users of RabbitMQ share
    intake    tasks from a queue
    events    events to an exchange
    service   keeps each store connected, and reports outages

The mesh never waits for a store, and keeps no queue on disk for it: the ledgers hold all that a mirror needs.
"""
