"""Describes Kafka for commands, connections and the web page."""

from collect_node.plugin import System

SYSTEM = System(
    title="Kafka",
    ports={"kafka": 9092, "kafkas": 9093},
    source="kafka",
    sink="kafka",
    change_events="kafka-changes",
    table_option="topic",
    path_names_table=True,
    path_title="Topic",
    password_variable="KAFKA_PASSWORD",
    source_summary="The messages of topics, exactly once",
    icon="queue",
    colour="grey",
)
