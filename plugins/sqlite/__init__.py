"""SQLite: its dialect for the source and the sink `sql`.

    system   describes its URLs to commands, connections and the web page
    dialect  implements `plugins.sql.database` with the module sqlite3
    types    maps SQLite's declarations to our types, and back

May import `plugins.sql`, and the modules directly below `plugins`.
"""
