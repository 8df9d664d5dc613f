"""Talks to the FTP server with `ftplib`, and turns its failures into errors that tell the node whether to retry."""

import ftplib
import posixpath
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from typing import Annotated, NamedTuple

from collect_node.plugin import Permanent, PluginContext, PluginOptions, Retryable, Secret, about, run_async


class FtpOptions(PluginOptions, kw_only=True):
    """The keys of `[source]` next to `plugin`."""

    host: Annotated[str, about("The name or address of the server.", "ftp.example.org")]
    port: Annotated[int, about("The port of the server.", ge=1, le=65535)] = 21
    user: Annotated[str, about("The name of the account.", "reader")]
    password: Annotated[Secret, about("The password of the account.")]
    folder: Annotated[str, about("The folder whose CSV files are read, with all subfolders.", "/outbox")] = "/"
    min_age: Annotated[float, about("Seconds for which a file must be unchanged before it is read.", ge=0)] = 60
    timeout: Annotated[float, about("Seconds to wait for each answer of the server.", gt=0)] = 30


class RemoteFile(NamedTuple):
    """A file in a listing of the server. `size` is in bytes."""

    path: str
    size: int
    modified: datetime


@contextmanager
def connect(context: PluginContext, path: str) -> Iterator[ftplib.FTP]:
    """Log in to the server for the duration of a block. Call it from a plain method of the plugin.

    Args:
        context: The context of the plugin.
        path: The file or folder that the block reads, for error messages.

    Raises:
        Permanent: The `[network]` rules forbid the server, or it has refused the login or a command of the block.
        Retryable: The server is unreachable or busy, or the connection broke during the block.

    """
    options: FtpOptions = context.options
    failure = f"cannot read {path} on the FTP server {options.host}:{options.port}"

    addresses: Sequence[str] = [options.host]
    if context.network is not None:  # tests have no network rules
        addresses = run_async(context.network.check_host(options.host, options.port))

    try:
        with closing(ftplib.FTP(timeout=options.timeout)) as ftp:  # noqa: S321 -- the server offers nothing else
            _connect_to_any(ftp, addresses, options.port)
            _log_in(ftp, options)
            yield ftp
    except ftplib.error_perm as error:
        raise Permanent(f"{failure} ({error})", remedy="check that it exists, and that the user may read it") from error
    except UnicodeDecodeError as error:
        raise Permanent(
            f"{failure}: a name is not in UTF-8", remedy="rename that file, or set the server to UTF-8"
        ) from error
    except ftplib.all_errors as error:
        reason = str(error) or "it closed the connection"
        raise Retryable(f"{failure}: {reason}", code="unreachable") from error


def _connect_to_any(ftp: ftplib.FTP, addresses: Sequence[str], port: int) -> None:
    """Connect to the first address that answers. The host's name would be resolved again, past the network rules."""
    for address in addresses:
        try:
            ftp.connect(address, port)
        except OSError:
            ftp.close()
            if address == addresses[-1]:
                raise
        else:
            return


def _log_in(ftp: ftplib.FTP, options: FtpOptions) -> None:
    try:
        ftp.login(options.user, options.password)
    except ftplib.error_perm as error:
        raise Permanent(
            f"the FTP server refused the login of {options.user!r} ({error})",
            code="credentials",
            remedy="correct user in [source], or store the right password with `collect secrets set`",
        ) from error


def list_csv_files(ftp: ftplib.FTP, folder: str) -> Iterator[RemoteFile]:
    """Yield the CSV files in a folder and in all its subfolders, always in the same order."""
    for name, facts in sorted(ftp.mlsd(folder), key=lambda entry: entry[0]):
        path = posixpath.join(folder, name)
        kind = facts["type"].lower()
        if kind == "dir":
            yield from list_csv_files(ftp, path)
        elif kind == "file" and name.lower().endswith(".csv"):
            modified = datetime.strptime(facts["modify"][:14], "%Y%m%d%H%M%S").replace(tzinfo=UTC)
            yield RemoteFile(path, int(facts["size"]), modified)
