"""Describes RabbitMQ for commands, connections and the web page."""

from collect_node.plugin import System

SYSTEM = System(
    title="RabbitMQ",
    ports={"amqp": 5672, "amqps": 5671},
    path_title="Virtual host",
    source="rabbitmq",
    sink="rabbitmq",
    password_variable="RABBITMQ_PASSWORD",
    probe_options={"queue": "collect-node-probe"},
    icon="queue",
    colour="amber",
)
