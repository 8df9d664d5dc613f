"""RabbitMQ as source and sink.

    system       describes its URLs to commands, connections and the web page
    connection   the options that both share; connects, and explains errors
    properties   reads the properties of any message, and copies them unchanged
    consumer     receives messages, with a prefetch that can change and a limit that the server never exceeds
    publisher    publishes messages, waits for their confirmation, and waits out an alarm of the server
    redelivery   saves a message that a quorum queue is about to drop, because it was given back too often
    source       takes messages from a queue, and acknowledges them after the sinks have stored them
    sink         publishes records to an exchange, in order

May import `plugins.shared`. The driver is in the extra `amqp`. It is imported when a plugin
connects.
"""
