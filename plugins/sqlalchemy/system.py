"""Describes the databases that are reached through SQLAlchemy, for commands, connections and the web page."""

from collect_node.plugin import System

SYSTEM = System(
    title="Other SQL database",
    ports={"firebird": 3050, "mssql": 1433, "oracle": 1521},
    scheme_titles={"firebird": "Firebird", "mssql": "SQL Server", "oracle": "Oracle"},
    example_url="mssql+pyodbc://user@host/database",
    source="sqlalchemy",
    sink="sqlalchemy",
    table_option="table",
    password_variable="SQLALCHEMY_PASSWORD",
    source_summary="SQL Server, Oracle and more",
    sink_summary="SQL Server, Oracle and more",
)
