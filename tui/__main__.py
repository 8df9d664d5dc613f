"""The process of `collect top`. It gets URLs and tokens in COLLECT_MESHES, because other users see arguments."""

import argparse
import asyncio
import os
import sys

import msgspec

from collect_node.platform import find_unsupported
from collect_node.platform.processes import prepare_command
from tui.watcher import Mesh


def main() -> int:
    parser = argparse.ArgumentParser(prog="collect top", description="Watch collection meshes live.")
    parser.add_argument("--url", action="append", metavar="URL", help="a node; may be repeated")
    parser.add_argument("--readonly", action="store_true", help="no key changes anything")
    parser.add_argument("--once", action="store_true", help="print one frame and exit")
    arguments = parser.parse_args()

    prepare_command()

    from rich.console import Console

    from tui.app import print_single_frame, run_live_view

    console = Console(highlight=False, no_color="NO_COLOR" in os.environ or None)
    meshes_json = os.environ.get("COLLECT_MESHES")
    if meshes_json and not arguments.url:
        meshes = msgspec.json.decode(meshes_json, type=list[Mesh])
    else:
        urls = tuple(arguments.url or ["http://127.0.0.1:8700"])
        meshes = [Mesh("mesh", urls, os.environ.get("COLLECT_TOKEN"))]
    if arguments.once:
        return asyncio.run(print_single_frame(meshes, console))
    if problem := find_unsupported("show the live view"):
        sys.stderr.write(f"{problem}, or print one frame with --once\n")
        return 2
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        sys.stderr.write("the live view needs a terminal; --once prints one frame\n")
        return 2
    try:
        return asyncio.run(run_live_view(meshes, console, readonly=arguments.readonly))
    except KeyboardInterrupt:
        return 0


if __name__ == "__main__":
    sys.exit(main())
