"""Names that every path must treat as credentials, and names that none may."""

CREDENTIALS = (
    "password", "sslpassword", "pwd", "db_pass", "passphrase", "clientSecret", "x-api-key", "apikey", "private_key",
    "consumer_key", "auth", "Authorization", "idToken", "page_access_token", "jwt", "credentials", "sas", "sig",
    "X-Amz-Signature", "connection_string",
)  # fmt: skip
ORDINARY = (
    "primary_key", "Idempotency-Key", "host_key", "page_token", "nextPageToken", "tokenizer", "password_file",
    "token_type", "author", "bypass", "keyword", "design",
)  # fmt: skip
