"""Converts records and their values from and to the forms that several systems use.

    formats       parses dates and numbers that are not in the standard form
    json_batches  converts the values of a batch to their JSON form
    mysql_json    spells the numbers in JSON so that MySQL does not round them
    avro          reads Avro records with their schema
    messages      reads a message of a queue as a record, and fills `{field}` in the key of a message
    added_fields  the option `add_fields`
    error_messages  tells a server's error message from a record
    status_envelopes  reads the code and the message in which an API wraps its data

May import only `collect_node`.
"""
