"""A Singer tap for the streams in streams.json. A stream with a cursor continues after the rows that it has printed.

It notes each start in starts.log. While the file `hold` exists, it waits after 150 rows of a stream.
"""

import json
import sys
import time
from pathlib import Path
from typing import Any


def print_stream(entry: dict[str, Any], state: dict[str, int]) -> None:
    name = entry["stream"]
    print(json.dumps({"type": "SCHEMA", "stream": name, "schema": entry["schema"]}))
    rows = json.loads(Path(f"{name}.json").read_text())
    for index in range(state.get(name, 0), len(rows)):
        print(json.dumps({"type": "RECORD", "stream": name, "record": rows[index]}), flush=True)
        if entry["replication_method"] != "FULL_TABLE" and (index % 40 == 39 or index == len(rows) - 1):
            print(json.dumps({"type": "STATE", "value": state | {name: index + 1}}))
            state[name] = index + 1
        while index == 150 and Path("hold").exists():
            time.sleep(0.05)


if __name__ == "__main__":
    given = {Path(word).stem: json.loads(Path(word).read_text()) for word in sys.argv if word.endswith(".json")}
    entries = given.get("catalog", {}).get("streams", ())
    selected = [entry for entry in entries if entry["metadata"][0]["metadata"]["selected"]]
    with Path("starts.log").open("a") as log:
        print(json.dumps([[entry["stream"] for entry in selected], given.get("state")]), file=log)
    if "--discover" in sys.argv:
        print(Path("streams.json").read_text())
    for entry in selected:
        print_stream(entry, given.setdefault("state", {}))
