"""What `collect migrate` does in the two databases besides copying rows and building the structure.

    record      the progress of a migration, which is stored in the sink, and its report
    definitions describes the structure of the source, to notice when it changes
    suspension  takes foreign keys and triggers out of force for the load, and restores them
    watching    notices which rows of the source change during and after the comparison
    guards      notices writes of others to the sink
    cleanup     removes what a migration has created

`node.commands.migrate` puts the steps in order. May import `node.commands.migrate.structure`, `plugins.sql` and the
dialects.
"""
