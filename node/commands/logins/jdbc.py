"""Converts the JDBC URL from the settings of a Java application into our form."""

import re

from node.commands.terminal.failures import UsageError

_URL = re.compile(r"jdbc:((?:(?:postgresql|mysql|mariadb)://|(?:sqlite|duckdb):)[^?]*)\??(.*)", re.DOTALL)
_TLS_PARAMETERS = {
    "usessl=true": "sslmode=require",
    "usessl=false": "sslmode=disable",
    "requiressl=true": "sslmode=require",
    "verifyservercertificate=true": "sslmode=verify-ca",
}
_DRIVER_PARAMETERS = frozenset({
    # How the driver presents values. We ask the server for its character sets and its time zone.
    "useunicode", "characterencoding", "charactersetresults", "connectioncollation", "servertimezone",
    "connectiontimezone", "usetimezone", "uselegacydatetimecode", "usejdbccomplianttimezoneshift",
    "zerodatetimebehavior", "tinyint1isbit", "transformedbitisboolean", "yearisdatetype", "stringtype",
    "nullcatalogmeanscurrent", "useinformationschema", "useoldaliasmetadatabehavior", "useaffectedrows",
    # How it sends statements.
    "allowmultiqueries", "rewritebatchedstatements", "rewritebatchedinserts", "useserverprepstmts", "cacheprepstmts",
    "prepstmtcachesize", "prepstmtcachesqllimit", "preparethreshold", "usecursorfetch", "defaultfetchsize",
    "defaultrowfetchsize", "usecompression",
    # How it connects. The last two ask for nothing unless they are in `_TLS_PARAMETERS`.
    "autoreconnect", "failoverreadonly", "maxreconnects", "connecttimeout", "sockettimeout", "logintimeout",
    "tcpkeepalive", "applicationname", "allowpublickeyretrieval", "requiressl", "verifyservercertificate",
})  # fmt: skip
"""Parameters that change neither which rows are meant nor how safe the connection is, in lower case."""


def convert_jdbc_url(url: str) -> str:
    """Return the URL without `jdbc:` and the settings of Java's driver. Raises UsageError, without quoting the URL.

    An unknown parameter stays, so that the check of the URL accepts or names it.
    """
    match = _URL.fullmatch(url)
    if match is None:
        raise UsageError(
            "a JDBC URL works only for PostgreSQL, MySQL, MariaDB, SQLite and DuckDB; write that of another database "
            "as scheme://user@host:port/database, such as mssql+pyodbc://me@db:1433/shop"
        )

    kept = []
    for parameter in filter(None, match[2].split("&")):
        name = parameter.partition("=")[0].lower()
        if name == "currentschema":
            raise UsageError("remove currentSchema from the JDBC URL, and name the schema with the option `schema`")
        if parameter.lower() in _TLS_PARAMETERS:
            kept.append(_TLS_PARAMETERS[parameter.lower()])
        elif name not in _DRIVER_PARAMETERS:
            kept.append(parameter)
    return f"{match[1]}?{'&'.join(kept)}" if kept else match[1]
