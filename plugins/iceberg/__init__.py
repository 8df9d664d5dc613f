"""Apache Iceberg tables as source and sink, on the base in `plugins.lakes`. Needs the extra `iceberg`.

    plugin     the source and the sink
    options    the option `catalog`
    table      what the base calls
    versions   loads a snapshot, commits a change, and expires snapshots
    catalogs   where the current metadata of a table is recorded: in its folder, in a database, or by a REST server
    folders    finds the metadata file for a source without a catalog
    rest       sends and signs the requests to a REST catalog
    vending    the temporary keys that a REST catalog hands out
    manifests  the lists of data files
    rows       reads a data file, without its deleted rows
    schemas    maps types and partitioning
    files      lets pyiceberg read and write through a `FileStore`

pyiceberg encodes the metadata. Its catalogs, transactions and file systems are not used: they
ignore the node's roots and network rules, and they repeat a refused commit, which stores the rows of a stale writer
twice. It takes seconds to import, so `table` imports the modules below it only when a table is opened.
"""
