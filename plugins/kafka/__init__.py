"""Apache Kafka as source and sink.

    system       describes its URLs to commands, connections and the web page
    options      the options that all plugins share, and the configuration of a client that follows from them
    connection   creates clients, asks the cluster about topics and offsets, and explains errors
    resolver     applies the network rules to each broker that a client connects to
    sink         writes records to topics, exactly once
    messages     the messages that the sink makes of a batch, and their encoding as plain JSON
    large_rows   shortens or leaves out the changes that are too large for their topic
    topics       creates the topics of the sink, and finds out which messages they accept
    transactions commits messages together with their position, and fences other writers
    state        keeps the positions and the history of tasks in a compacted topic
    source       plans runs, turns messages into batches, and shows its offsets as those of a consumer group
    offsets      decides which offsets a run reads, finds gaps, and divides the partitions among shards
    reader       reads the committed messages between two sets of offsets
    decoding     turns the values of messages into records
    metadata     adds the key, the offset and other properties of messages to their records
    registry     reads Avro messages with a schema registry
    changes      the source `kafka-changes`, which mirrors the table of a topic of change events

Debezium's format of change events, in both directions:

    debezium_names      the names and the special values that the writer and the reader share
    debezium_spellings  spells the values of a column as Debezium does
    debezium_keys       gives the columns of a key the schemas that Debezium does
    debezium_encoder    turns a batch of changes into messages
    debezium_columns    finds the type of a column in Debezium's schema, and parses its values
    debezium_decoder    turns one message into a change event
    debezium_merging    reads the events of all partitions in order
    debezium_omitted    replaces the placeholders for values that the log has omitted

May import `plugins.shared`, `changes` and `http`. The driver is in the extra `kafka`. It is
imported when a plugin connects.
"""
