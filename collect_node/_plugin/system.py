"""Describes a database or another server, so that its URLs work in commands, in connections and on the page."""

from typing import Any

import msgspec

CHANGE_EVENTS_OPTION = "detect_changes"
CHANGE_EVENTS_CODE = "change-events"
"""See `System.change_events`."""


class System(msgspec.Struct, frozen=True, kw_only=True):
    """A kind of server, with the plugins that read and write it.

    An entry point in the group `collect_node.systems` names each system. Commands load all systems when they start, so
    the module must not import the plugins or their driver. The plugins get the address as the option `url`, and the
    password as the option `password`.

    - `title`: the name for people, such as "PostgreSQL".
    - `ports`: each scheme of its URLs, in lower case, with the default port, or 0 if there is none. Examples show the
      first scheme.
    - `source`, `sink`: the names of the plugins that a URL selects. One of them may be empty.
    - `changes`: the source that follows its log, for `collect copy --follow`. `other_sources`: any further sources.
    - `change_events`: for a queue, the source that mirrors the change events in it. `collect copy` sets the option
      `detect_changes` of `source`, and uses this one instead after an error with the code "change-events".
    - `table_option`: the option in which the plugins take the name of a table. It is empty if there are no tables.
    - `path_names_table`: the path of a URL may name one table, as `--table` and `--sink-table` do.
    - `password_variable`: the environment variable in which commands look for the password. If it is empty, they take
      a password only from the URL. `password_file`: the file that they read next, as messages name it.
    - `probe_options`: values for the required options of the source, with which a connection is tested. A system
      without a source is tested through its sink.
    - `scheme_titles`: the name for each scheme that stands for another product, such as "MariaDB".
    - `path_title`: what the path of a URL names, if it is not a database. The page then lets it be empty.
    - `example_url`: for URLs that do not have the form `scheme://user@host:port/database`. The page then has a single
      field for the address.
    - `source_summary`, `sink_summary`: a few words for the gallery of the page. Default: the plugin's description.
    - `icon`, `colour`: its logo on the page. Icons are "database", "bars", "cloud", "columns", "file", "globe", "grid",
      "layers" and "queue". Colours are "grey", "blue", "teal", "green", "amber", "red" and "violet".
    """

    title: str
    ports: dict[str, int]
    source: str = ""
    sink: str = ""
    changes: str = ""
    other_sources: tuple[str, ...] = ()
    change_events: str = ""
    table_option: str = ""
    path_names_table: bool = False
    password_variable: str = ""
    password_file: str = "~/.netrc"  # noqa: S105 -- the name of a file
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
        """The names of all its sources."""
        return tuple(filter(None, (self.source, self.changes, self.change_events, *self.other_sources)))

    @property
    def default_plugin(self) -> str:
        """The plugin with which a connection is listed and tested."""
        return self.source or self.sink
