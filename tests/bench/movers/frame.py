"""Loads a pandas DataFrame into the table `dst.t`, and prints the seconds: `python -m tests.bench.movers.frame TOOL`.

The current folder holds the data, and the variable PG the URL of the server. The time includes neither importing the
tool nor building the frame. It does include the start of the processes of `collect_node.copy`.
"""

import os
import sys
import time
from collections.abc import Callable
from typing import Any

import pandas as pd


def prepare_ours() -> Callable[[Any], object]:
    from collect_node import copy

    return lambda frame: copy(frame, os.environ["PG"], sink_table="dst.t")


def prepare_dlt() -> Callable[[Any], object]:
    """As in `peer.py`, dlt uses its fastest settings, and first copies a few rows to load all that it needs."""
    os.environ["DATA_WRITER__DISABLE_COMPRESSION"] = "true"
    import dlt

    def load_frame(frame: Any, name: str = "t") -> None:
        target = dlt.destinations.postgres(os.environ["PG"].replace("@", ":unused@"))
        pipeline = dlt.pipeline(name, destination=target, dataset_name="dst", pipelines_dir="scratch/dlt")
        pipeline.run(frame, table_name=name, loader_file_format="csv", write_disposition="replace")

    load_frame(read_frame("warm_up"), "w1")
    return load_frame


def read_frame(name: str) -> Any:
    """With the default types of pandas, decimals and dates are Python objects."""
    return pd.read_parquet(f"{name}.parquet")


def main() -> None:
    load_frame = prepare_ours() if sys.argv[1] == "ours" else prepare_dlt()
    frame = read_frame("lineitem")
    began = time.monotonic()
    load_frame(frame)
    print(time.monotonic() - began)


if __name__ == "__main__":
    main()
