"""Other SQL databases as source and sink, through SQLAlchemy Core and any driver that the user has installed.

    system      describes its URLs to commands, connections and the web page
    connection  the options that both plugins share; decides what a driver may open, and runs it in a thread
    source      the source
    sink        the sink
    columns     maps types and values to columns and back
    cursors     chooses the rows of an incremental run
    reading     describes and reads tables
    state       stores positions and staged rows, and lets one writer work at a time
    definitions finds the triggers and grants of a table
    tables      creates and changes destination tables, and writes their rows
    writing     converts batches, commits them, and publishes runs

May import `plugins.shared`. The last seven modules import SQLAlchemy, so the first three import them
only when a plugin connects.
"""
