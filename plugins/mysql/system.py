"""Describes MySQL and MariaDB for commands, connections and the web page."""

from collect_node.plugin import System

SYSTEM = System(
    title="MySQL or MariaDB",
    ports={"mysql": 3306, "mariadb": 3306},
    scheme_titles={"mysql": "MySQL", "mariadb": "MariaDB"},
    source="sql",
    sink="sql",
    changes="mysql-changes",
    table_option="table",
    password_variable="MYSQL_PWD",
    password_file="~/.my.cnf",
    probe_options={"table": "probe"},
    source_summary="Tables, or every change as it happens",
    sink_summary="Creates the tables, and keeps their types",
    colour="teal",
)
