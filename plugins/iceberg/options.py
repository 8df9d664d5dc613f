"""The option `catalog`, and a `path` that names a metadata file."""

import re
from collections.abc import Iterator
from typing import Annotated

import msgspec

from collect_node._plugin.options import (
    InvalidOption,
    OptionProblem,
    PluginUsage,
    Secret,
    about,
    check_url,
    report_ignored,
    require_package,
)
from plugins.http.sign_in import Auth
from plugins.sql.connection import SqlOptions

METADATA_SUFFIX = ".metadata.json"


def split_metadata_file(path: str) -> tuple[str, str]:
    """Return the folder of a table, and the name of the metadata file if the path has one."""
    match = re.fullmatch(rf"(.+[/:]|)metadata/([^/]+{re.escape(METADATA_SUFFIX)})", path)
    if not match:
        return path, ""
    parent, name = match.groups()
    if parent.endswith("/"):
        return parent.rstrip("/"), name
    return f"{parent}.", name  # the table is the current folder, or a root itself


class IcebergCatalog(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The catalog in which the table is registered. Without one, the folder of the table lists its versions."""

    url: Annotated[
        str,
        about(
            "A REST catalog, or the database of a SQL catalog.",
            "https://catalog.example.org/api/catalog",
            "postgresql://loader@db.example.org/catalog",
            "sqlite:lake/catalog.db",
        ),
    ]
    table: Annotated[
        str,
        about(
            "The namespace and the name of the table. By default `default.` and the name of its folder. `{stream}` "
            "stands for the name of the source table.",
            "sales.orders",
        ),
    ] = ""
    warehouse: Annotated[str, about("For a REST catalog: the warehouse to ask it for.", "analytics")] = ""
    auth: Auth | None = None
    sigv4: Annotated[
        str,
        about(
            "For a REST catalog: sign its requests with the AWS keys or the role of the bucket. The value is the "
            "signing name of the service.",
            "glue",
            pattern=r"^[a-z0-9-]*$",
        ),
    ] = ""
    vended_credentials: Annotated[
        bool, about("For a REST catalog: read and write the files in S3 with temporary keys that it hands out.", True)
    ] = False
    name: Annotated[str, about("For a SQL catalog: the name that other programs give it.", "lake")] = "default"
    password: Annotated[
        Secret | None, about("For a SQL catalog: the password of the user in `url`.", {"secret": "CATALOG_DB"})
    ] = None

    def __post_init__(self) -> None:
        if self.is_rest:
            check_url("url", self.url, ("http", "https"), "https://catalog.example.org")
        else:
            self.build_sql_options()
        if self.sigv4 and self.auth:
            raise InvalidOption("sigv4", "cannot be used with auth", remedy="remove one of them")
        if self.sigv4:
            require_package("sigv4", "botocore", "s3")
        if self.table and not ("." in self.table and all(self.table.split("."))):
            raise InvalidOption("table", "must name a namespace and a table", remedy="write it like sales.orders")

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:  # noqa: ARG002 -- the contract's
        for name in ("name", "password") if self.is_rest else ("warehouse", "auth", "sigv4", "vended_credentials"):
            if getattr(self, name) != getattr(IcebergCatalog(url=self.url), name):
                yield report_ignored(f"catalog/{name}", f"on a {'REST' if self.is_rest else 'SQL'} catalog")

    @property
    def is_rest(self) -> bool:
        return self.url.lower().startswith(("http:", "https:"))

    def build_sql_options(self) -> SqlOptions:
        return SqlOptions(url=self.url, password=self.password, timeout=60)


def name_table(catalog: IcebergCatalog | None, location: str) -> str:
    """Return the namespace and the name under which a catalog has the table in this folder."""
    return (catalog and catalog.table) or f"default.{location.rpartition('/')[2].replace('.', '_')}"
