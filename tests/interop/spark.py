"""Runs one Spark session, with Delta Lake and Iceberg, in a process of its own. It needs Java 17 and Maven."""

import contextlib
import json
import os
import pickle
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tests.interop.downloads import CACHE, fetch_jars, install_application

PYSPARK = "pyspark==4.1.4"
JARS = ("org.apache.iceberg:iceberg-spark-runtime-4.1_2.13:1.12.0", "io.delta:delta-spark_4.1_2.13:4.4.1")
SETTINGS = {
    "spark.master": "local[1]",
    "spark.driver.memory": "768m",
    "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
    "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension,"
    "org.apache.iceberg.spark.extensions.IcebergSparkSessionExtensions",
    "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
    "spark.sql.catalog.ice": "org.apache.iceberg.spark.SparkCatalog",
    "spark.sql.catalog.ice.type": "hadoop",
    "spark.sql.shuffle.partitions": "1",
    "spark.databricks.delta.snapshotPartitions": "1",
    "spark.ui.enabled": "false",
    "spark.ui.showConsoleProgress": "false",
    "spark.log.level": "OFF",
}
_PROGRAM = """
import datetime, json, pickle, sys
from pyspark.sql import SparkSession, types
types.TimestampType.fromInternal = lambda _, micros: None if micros is None else (
    datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC) + datetime.timedelta(microseconds=micros))
spark = SparkSession.builder.config(map=json.loads(sys.argv[1])).getOrCreate()
answers = open(int(sys.argv[2]), "wb")
for line in sys.stdin:
    try:
        answer = [row.asDict(True) for row in spark.sql(json.loads(line)).collect()]
    except Exception as error:
        answer = str(error)[:1500]
    pickle.dump(answer, answers)
    answers.flush()
spark.stop()
"""
RunSql = Callable[[str], list[dict[str, Any]]]


@contextlib.contextmanager
def run_spark(folder: Path) -> Iterator[RunSql]:
    """Yield a function that returns the rows of a statement. The table `ice.db.NAME` is in `folder/db/NAME`."""
    python = install_application("spark", PYSPARK) / "python"
    own = ("delta", "iceberg", "unity")  # Spark has its own versions of their dependencies
    folders = [fetch_jars(CACHE / artifact.replace(":", "-"), artifact) for artifact in JARS]
    jars = [str(jar) for jar_folder in folders for jar in jar_folder.iterdir() if jar.name.startswith(own)]
    settings = SETTINGS | {
        "spark.driver.extraClassPath": ":".join(jars),
        "spark.sql.catalog.ice.warehouse": str(folder),
    }
    reading, writing = os.pipe()
    with (
        os.fdopen(reading, "rb") as answers,
        subprocess.Popen(
            [python, "-c", _PROGRAM, json.dumps(settings), str(writing)],
            cwd=folder,
            env={**os.environ, "HOME": str(folder), "SPARK_LOCAL_IP": "127.0.0.1", "TZ": "UTC"},
            stdin=subprocess.PIPE,
            pass_fds=[writing],
            text=True,
        ) as process,
    ):
        os.close(writing)

        def run_sql(statement: str) -> list[dict[str, Any]]:
            print(json.dumps(statement), file=process.stdin, flush=True)
            answer = pickle.load(answers)
            assert isinstance(answer, list), answer
            return answer

        yield run_sql
