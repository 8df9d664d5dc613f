"""Says how far each built-in plugin, service and platform is tested. `collect plugins` and the documentation show it.

- stable: our tests run it against the real system.
- beta: they run it against a stand-in, or against only a part of what it is meant for.
- experimental: they run it against neither.

The marks are looked up by name, and are not attributes of the classes, so that no subclass inherits one.
"""

from typing import Literal, NamedTuple


class Maturity(NamedTuple):
    """A mark and its reason. `tested` continues the word "Tested", and is empty if no other system is involved."""

    level: Literal["stable", "beta", "experimental"]
    tested: str = ""


UNTESTED = Maturity("experimental", "not by the tests of collect-node")
PLUGINS = {
    **dict.fromkeys(("bench", "discard", "exec", "fields", "python", "schema"), Maturity("stable")),
    **dict.fromkeys(("csv", "json", "jsonl", "lines", "xml"), Maturity("stable")),
    "avro": Maturity("stable", "with files of fastavro"),
    "parquet": Maturity("stable", "with pyarrow, DuckDB and Spark"),
    "excel": Maturity("beta", "with generated workbooks, not with Excel's own"),
    **dict.fromkeys(("sql", "sqlite"), Maturity("stable", "with PostgreSQL, MySQL, MariaDB, SQLite and DuckDB")),
    "postgresql-changes": Maturity("stable", "with PostgreSQL"),
    "mysql-changes": Maturity("stable", "with MySQL and MariaDB"),
    "sqlalchemy": Maturity("beta", "with Firebird, not with SQL Server or Oracle"),
    "clickhouse": Maturity("beta", "with its engine (chdb), not with a server"),
    **dict.fromkeys(("mongodb", "mongodb-changes"), Maturity("stable", "with MongoDB")),
    **dict.fromkeys(("redis", "redis-list", "redis-stream"), Maturity("stable", "with Redis")),
    "rabbitmq": Maturity("stable", "with RabbitMQ"),
    "kafka": Maturity("stable", "with one broker of Apache Kafka"),
    "kafka-changes": Maturity("stable", "with Apache Kafka and Debezium"),
    "delta": Maturity("stable", "with deltalake and Spark"),
    "iceberg": Maturity("stable", "with pyiceberg, Spark and SQL catalogs"),
    "http": Maturity("stable", "with Django REST framework; the source also with Gitea, WordPress and others"),
    **dict.fromkeys(("crawl", "feed"), Maturity("beta", "with our own web servers, not with public ones")),
    "singer": Maturity("stable", "with published taps and targets"),
    "airbyte": Maturity("beta", "with Airbyte's CDK, not with a published connector"),
}
"""The source, the sink and the transform of one name share a mark."""
ENVIRONMENTS = {
    "service": {
        "s3": Maturity("beta", "with SeaweedFS and moto, not with AWS"),
        "azure": Maturity("beta", "with the emulator Azurite, not with Azure"),
        "gcs": Maturity("experimental", "with neither Google Cloud nor an emulator"),
        "sftp": Maturity("stable", "with OpenSSH"),
        "iceberg-rest": Maturity("beta", "with the catalog of SeaweedFS, not with Glue or Polaris"),
        "schema-registry": Maturity("beta", "with an imitation of Confluent's registry"),
    },
    "platform": {
        "linux": Maturity("stable", "on x86-64, also under systemd; not on ARM"),
        "macos": Maturity("experimental", "only on Linux, without the calls that macOS lacks"),
        "windows": Maturity("beta", "under Wine, not on Windows; it cannot run a node"),
        "podman": Maturity("stable", "with three containers"),
        "docker": Maturity("beta", "with Podman, not with Docker"),
        "kubernetes": Maturity("beta", "on one host, without Service routing or NetworkPolicy"),
    },
}
"""By kind and name: the services that plugins can be set up to use, and the platforms on which the program runs."""
