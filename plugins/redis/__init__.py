"""Redis as source and sink.

    system       describes its URLs to commands, connections and the web page
    client       creates the driver's clients, also for the node's cache
    connection   the options that all Redis plugins share; connects, explains errors, and converts values
    scans        decides whether SCAN lists all keys: not in a cluster, and not across a restart
    keys         reads keys by pattern
    streams      reads the entries of a stream
    lists        takes the elements of a list, as from a queue
    sink         writes hashes, entries of a stream, or elements of a list

May import `plugins.shared`. The driver is imported when a plugin connects.
"""
