"""RabbitMQ as source and sink.

    system       describes its URLs to commands, connections and the web page
    connection   the options that both share; connects, and explains errors
    source       takes messages from a queue, and acknowledges them after the sinks have stored them
    sink         publishes records to an exchange, and waits for the server's confirmation

May import `plugins.shared`. The driver is in the extra `amqp`. It is imported when a plugin
connects.
"""
