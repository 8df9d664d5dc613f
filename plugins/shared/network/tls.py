"""Gives the TLS files of a connection, which are stored as their contents, to the drivers."""

import ssl

from collect_node.platform.files import open_as_file
from collect_node.plugin import Permanent
from collect_node.schema.connections import TlsFiles


def create_client_context(files: TlsFiles, like: ssl.SSLContext | None = None) -> ssl.SSLContext:
    """Create a context with these files. It verifies the server and its name, unless `like` does less."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if like is not None:
        context.check_hostname = like.check_hostname
        context.minimum_version = like.minimum_version
        context.verify_mode = like.verify_mode
    load_tls_files(context, files)
    return context


def load_tls_files(context: ssl.SSLContext, files: TlsFiles) -> None:
    """Load the files. A CA replaces those of the system. Raises Permanent (code "tls") for an invalid file."""
    try:
        if files.ca:
            context.load_verify_locations(cadata=files.ca.encode("ascii", "ignore").decode())
        elif context.verify_mode != ssl.CERT_NONE:
            context.load_default_certs()
    except (ssl.SSLError, ValueError):
        raise Permanent("the CA file has no certificate in the PEM format; check the file", code="tls") from None
    if files.cert or files.key:
        try:
            with open_as_file(join_client_files(files)) as path:
                context.load_cert_chain(path, password="")  # without it, OpenSSL asks on the terminal
        except ssl.SSLError as error:
            if error.reason == "KEY_VALUES_MISMATCH":
                raise Permanent("the client key does not belong to the client certificate", code="tls") from None
            raise Permanent(
                "the client certificate or its key is missing or invalid; "
                "give both in the PEM format, and the key without a passphrase",
                code="tls",
            ) from None


def join_client_files(files: TlsFiles) -> str:
    return f"{files.cert or ''}\n{files.key or ''}"


def build_plain_scheme_error(scheme: str) -> Permanent:
    """Build the error for a connection that has TLS files, but a URL that does not encrypt."""
    return Permanent(f"the connection has TLS files, but {scheme}:// does not use TLS; use {scheme}s://", code="tls")
