"""DuckDB: its dialect for the source and the sink `sql`.

    system   describes its URLs to commands, connections and the web page
    dialect  implements `plugins.sql.database`
    types    maps DuckDB's types to ours, and back
    definitions reads the columns, views, indexes and constraints of all tables at once
    file     opens a file only while it is used, and confines the SQL that runs on it
    session  runs statements and transactions in a thread
    values   moves values between DuckDB and Arrow

May import `plugins.sql`, and `plugins.shared`.
"""
