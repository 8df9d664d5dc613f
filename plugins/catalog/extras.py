"""The extras of collect-node, and which of them this host has installed."""

import importlib.util

EXTRAS = {
    "amqp": ("aiormq",),
    "avro": ("fastavro",),
    "azure": ("obstore",),
    "clickhouse": ("clickhouse_connect",),
    "delta": ("deltalake",),
    "excel": ("python_calamine",),
    "gcs": ("obstore",),
    "iceberg": ("pyiceberg",),
    "kafka": ("confluent_kafka",),
    "notify": ("apprise",),
    "render": ("playwright",),
    "s3": ("botocore", "obstore"),
    "sqlalchemy": ("sqlalchemy",),
    "web": ("feedparser", "lxml", "protego", "selectolax"),
    "xml": ("lxml",),
}
"""Extra -> the modules that it installs. A test compares this with pyproject.toml."""


def find_missing_modules() -> dict[str, list[str]]:
    """Map each extra to its modules that this host lacks, which are none if it is installed. Imports nothing."""
    return {
        extra: [module for module in modules if importlib.util.find_spec(module) is None]
        for extra, modules in EXTRAS.items()
    }
