"""Names the `operational_options` that many plugins share: changing them never makes a task start over."""

LOGIN = frozenset({"password", "url.user", "url.parameters"})
"""How a plugin signs in to a server."""
STORE_ACCESS = frozenset(
    {
        *("s3.region", "s3.addressing_style", "s3.access_key", "s3.secret_key", "s3.session_token"),
        *("azure.account_key", "azure.sas_token", "gcs.service_account_key"),
        *("sftp.host_key", "sftp.password", "sftp.private_key", "sftp.passphrase"),
        *("catalog.auth", "catalog.password", "catalog.sigv4", "catalog.vended_credentials"),
    }
)
"""How a plugin signs in to a bucket, an SFTP server or a catalog. Their other keys say where the data is."""
