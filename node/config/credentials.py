"""The sections `[credentials.NAME]` of node.toml. `node.execution.host.grants` applies them."""

from collections.abc import Iterator, Mapping
from typing import Annotated, Any

import msgspec

from collect_node._plugin.options import about
from node.config import values as v


class CredentialsConfig(msgspec.Struct, frozen=True, kw_only=True):
    """An AWS role, or a command that prints a secret, [credentials.NAME]. A connection uses it in place of a stored
    password if it is listed here, and an admin of the whole mesh has added it with `--credentials NAME`.
    """

    connections: Annotated[
        tuple[str, ...],
        about('The connections that may use it. Write "lake@sales" for one of the tenant sales.', ["lake"]),
        v.parse_connection_names,
    ] = ()
    hosts: Annotated[
        tuple[str, ...],
        about(
            "The servers that these connections may name. A bucket at Amazon needs no entry.", ["shop.db.example.org"]
        ),
        v.parse_texts,
    ] = ()
    role: Annotated[
        str,
        about('For S3: "host" for the AWS identity of this host, or the ARN of a role that it assumes.'),
        v.make_text_parser(r"(host|arn:[a-z-]+:iam::\w*:role/[!-~]+)?", '"host" or arn:aws:iam::ACCOUNT:role/NAME'),
    ] = ""
    external_id: Annotated[
        str,
        about("The external id that the trust policy of the role requires."),
        v.make_text_parser(r"([A-Za-z0-9_+=,.@:/-]{2,1224})?", "2 to 1224 letters, digits and _+=,.@:/-"),
    ] = ""
    command: Annotated[
        tuple[str, ...],
        about(
            "Instead of a role: a command that prints the password or the token. For S3 it prints keys, as a "
            "credential_process of the AWS CLI does.",
            ["vault", "kv", "get", "-field=password", "secret/shop"],
        ),
        v.parse_command,
    ] = ()
    lifetime: Annotated[
        float,
        about(
            "How long a worker uses the credentials before it fetches them again. Keys that say when they expire are "
            "also renewed in time for that.",
            title="duration",
        ),
        v.make_duration_parser(1.0),
    ] = 300.0
    catalogs: Annotated[
        tuple[str, ...],
        about(
            "The Iceberg REST catalogs to which tasks may send requests that are signed with these AWS keys.",
            ["https://glue.eu-west-1.amazonaws.com/iceberg"],
        ),
        v.parse_texts,
    ] = ()


def find_credential_conflicts(values: Mapping[str, Any], written: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield a key and a message for each error. `values`: the valid keys. `written`: also the invalid ones."""
    sections = {key.rpartition(".")[0]: key for key in written if key.startswith("credentials.")}
    for section, key in sections.items():
        has_role = f"{section}.role" in written and values.get(f"{section}.role") != ""
        if has_role == (f"{section}.command" in written):
            yield key, f"needs either {section}.role or {section}.command"
        if f"{section}.connections" not in written:
            yield key, f"needs {section}.connections as well"
        if values.get(f"{section}.external_id") and values.get(f"{section}.role", "") in ("", "host"):
            yield f"{section}.external_id", f"has no effect unless {section}.role is the ARN of a role"
