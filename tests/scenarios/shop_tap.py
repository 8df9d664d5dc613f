"""The module of the package tap-shop. It describes itself as a tap on Meltano's SDK does.

Like a tap with a single-use refresh token, it accepts only the token in the file `valid-token`, and then replaces it
there and in its config file. Its records name its environment and the version of its dependency.
"""

import importlib.metadata
import json
import sys
from pathlib import Path

SETTINGS = {
    "properties": {
        "refresh_token": {"type": ["string"], "secret": True, "description": "The OAuth refresh token."},
        "page_size": {"type": ["integer", "null"], "default": 100},
    },
    "required": ["refresh_token"],
}
STREAM = {"stream": "orders", "key_properties": ["id"], "schema": {"properties": {"id": {"type": "integer"}}}}


def rotate_token(file: Path) -> None:
    config, valid = json.loads(file.read_text()), Path("valid-token")
    if config["refresh_token"] != valid.read_text():
        sys.exit("the refresh token was used before")
    valid.write_text(token := config["refresh_token"] + "+")
    file.write_text(json.dumps(config | {"refresh_token": token}))


def main() -> None:
    if "--about" in sys.argv:
        print(json.dumps({"settings": SETTINGS}, indent=2))
    elif "--discover" in sys.argv:
        print(json.dumps({"streams": [STREAM]}))
    else:
        rotate_token(Path(sys.argv[2]))
        record = {"id": 1, "home": sys.prefix, "library": importlib.metadata.version("shop-library")}
        print(json.dumps({"type": "RECORD", "stream": "orders", "record": record}))
