"""ClickHouse as source and sink, through its HTTP interface.

    system      describes its URLs to commands, connections and the web page
    connection  the options that both plugins share; sends statements, and explains errors
    columns     maps types to columns and back, and describes tables
    source      reads tables and views
    state       stores positions with a compare-and-set, and completes the commits of writers that died
    tables      prepares the rows of a commit or a run for the destination table
    staging     converts batches, and inserts them into staging tables
    sink        carries out what the `Journal` decides

May import `plugins.shared`. The driver and pyarrow are imported when a plugin connects.
"""
