"""Stores state on disk. This is the only part of `state` that does I/O.

    log        append-only files of checksummed records
    log_files  the manifest: which files belong to the log
    writer     a thread that appends to the log and syncs once for many records
    archive    snapshots and finished submissions, in SQLite
    archive_index  the tables by which SQLite finds and counts these submissions
    durable    replaces small files atomically
    cipher     encrypts records and rows
    masked_letters  finds the records and rows that are always encrypted
    check      finds damage in the log and the archive, and repairs the archive

It may import what `state` may import, cryptography, and the standard library.
"""
