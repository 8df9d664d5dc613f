"""SQLite: its dialect for the source and the sink `sql`.

    system          describes its URLs to commands, connections and the web page
    dialect         implements `plugins.sql.database` with the module sqlite3
    types           maps SQLite's declarations to our types, and back
    definitions     reads the columns, views, indexes and constraints of all tables at once
    virtual_tables  tells full-text and R-tree tables from their internal tables

May import `plugins.sql`, and `plugins.shared`.
"""
