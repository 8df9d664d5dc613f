"""The URL schemes of the remote stores that file plugins read and write. Commands import it, so it imports nothing."""

STORE_OPTIONS = {"s3": "s3", "az": "azure", "abfs": "azure", "abfss": "azure", "gs": "gcs", "sftp": "sftp"}
"""Scheme -> the table of options that says how to reach such a store. For a bucket it is also the name of the extra."""


def get_store_option(path: str) -> str:
    """Return the name of the table of options that applies to a path; "" if the path is not in a remote store."""
    scheme, separator, _ = path.partition("://")
    return STORE_OPTIONS.get(scheme, "") if separator else ""
