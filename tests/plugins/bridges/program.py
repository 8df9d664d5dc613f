"""A program for the tests of the bridges. Its config says what it does.

`print`: its output. `log`: its last words. `status`: its exit status. `catalog`: what it discovers. `copy`: a file to
which it adds its input. It writes the files that it was given to given.json.
"""

import json
import os
import sys
from pathlib import Path

if __name__ == "__main__":
    files = [word for word in (*sys.argv, os.environ.get("COLLECT_CONFIG_FILE", "")) if word.endswith(".json")]
    given = {Path(file).stem: json.loads(Path(file).read_text()) for file in files}
    config = given["config"]
    if {"--discover", "discover"} & set(sys.argv):
        print(json.dumps(config["catalog"]))
        sys.exit()
    Path("given.json").write_text(json.dumps({**given, "environment": dict(os.environ)}))
    if "copy" in config:
        with Path(config["copy"]).open("a") as copy:
            copy.write(sys.stdin.read())
    lines = (line if isinstance(line, str) else json.dumps(line) for line in config.get("print", ()))
    sys.stdout.write("\n".join(lines))
    sys.stderr.write(config.get("log", ""))
    sys.exit(config.get("status", 0))
