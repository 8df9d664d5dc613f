"""Where files are, and how their bytes are read and written.

    address       tells from a path whether it names a folder below a root, a bucket, or a URL
    inputs        finds the files that a path matches, and the members of zip archives
    compression   detects how a file is compressed, and decompresses it
    zstd          reads and writes Zstandard
    tar           lists and opens the members of tar archives
    charset       recodes text whose encoding is not based on ASCII, such as UTF-16
    schemes       the URL schemes of the remote stores
    bucket        connects to a bucket of S3, Azure or GCS, and finds and reads its files
    clouds        the options and clients for Azure and GCS
    sftp          connects to an SFTP server, and finds and reads its files
    uploads       tells which files are still being written
    web           reads a file at a URL
    ranged        reads a remote file in blocks, with range requests
    store         the interface `FileStore` through which sinks write, and its implementation for a folder
    bucket_store  its implementation for a bucket
    sftp_store    its implementation for an SFTP server

The node's backups use the two stores too.
"""
