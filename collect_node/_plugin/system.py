"""Describes a database or another server, so that its URLs work in commands, in connections and on the page."""

from typing import Any

import msgspec

CHANGE_EVENTS_OPTION = "detect_changes"
CHANGE_EVENTS_CODE = "change-events"
"""See `System.change_events`."""


class System(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a kind of server, so that its URLs work in commands, in named connections and on the web page.

    Register an instance under the entry point group `collect_node.systems`. Commands load all systems when they start,
    so its module must not import the plugins or their driver. The plugins get the address as the option `url`, and the
    password as the option `password`.

    Attributes:
        title: The name of the product, such as `"PostgreSQL"`.
        ports: The default port for each URL scheme, or 0 if there is none. Write the schemes in lower case. Examples
            for users show the first one.
        source: The name of the source plugin that such a URL selects. It is empty if there is only a sink.
        sink: The name of the sink plugin that such a URL selects. It is empty if there is only a source.
        changes: The name of the source plugin that follows the server's log, for `collect copy --follow`.
        other_sources: The names of any further source plugins for this server.
        table_option: The option in which the plugins take the name of a table. It is empty if the server has no tables.
        path_names_table: Whether the path of a URL may name a table, in place of `--table` or `--sink-table`.
        password_variable: The environment variable in which commands look for the password. If it is empty, they take a
            password only from the URL.
        probe_options: Values for the required options of the source, with which a connection is tested. A system
            without a source is tested through its sink.
        scheme_titles: The name of the product for each scheme that stands for another one, such as
            `{"mariadb": "MariaDB"}`.
        path_title: The word for what the path of a URL names, if that is not a database. The web page then lets the
            path be empty.
        example_url: An example, if the URLs do not have the form `scheme://user@host:port/database`. The web page then
            has a single field for the address.
        source_summary: A few words about the source, for the gallery of the web page. By default it shows the
            description of the plugin.
        sink_summary: A few words about the sink, for the same gallery.
        icon: The logo on the web page, which is `"database"`, `"bars"`, `"cloud"`, `"columns"`, `"file"`, `"globe"`,
            `"grid"`, `"layers"` or `"queue"`.
        colour: The colour of the logo, which is `"grey"`, `"blue"`, `"teal"`, `"green"`, `"amber"`, `"red"` or
            `"violet"`.

    Examples:
        With this system, `collect copy orders.csv acme://db.example.org/sales --sink-table
        orders` uses the sink `acme`.

        ```python
        from collect_node.plugin import System

        SYSTEM = System(
            title="Acme",
            ports={"acme": 4711},
            sink="acme",
            table_option="table",
            password_variable="ACME_PASSWORD",
        )
        ```

    """

    title: str
    ports: dict[str, int]
    source: str = ""
    sink: str = ""
    changes: str = ""
    other_sources: tuple[str, ...] = ()
    change_events: str = ""
    """Internal. For a queue, the source that mirrors the change events in it. `collect copy` sets the option
    `detect_changes` of `source`, and uses this one instead after an error with the code "change-events"."""
    table_option: str = ""
    path_names_table: bool = False
    password_variable: str = ""
    password_file: str = "~/.netrc"  # noqa: S105 -- the name of a file
    """Internal. The file in which commands look for the password after `password_variable`, as messages name it."""
    probe_options: dict[str, Any] = {}
    scheme_titles: dict[str, str] = {}
    path_title: str = ""
    example_url: str = ""
    source_summary: str = ""
    sink_summary: str = ""
    icon: str = "database"
    colour: str = "grey"

    @property
    def sources(self) -> tuple[str, ...]:
        """Internal. The names of all its sources."""
        return tuple(filter(None, (self.source, self.changes, self.change_events, *self.other_sources)))

    @property
    def default_plugin(self) -> str:
        """Internal. The plugin with which a connection is listed and tested."""
        return self.source or self.sink
