"""`python -m tests.bench.plugins.memory FOLDER TASKS`: prints how much memory the second task needs at most, in bytes.

The first one only loads the plugins and their drivers. A source only looks at its first records then.
"""

import ctypes
import gc
import json
import re
import sys
from pathlib import Path

import uvloop

from node.tuning import tune_interpreter
from tests.bench.plugins.cases import made
from tests.bench.plugins.worker import Ready, Worker


def memory(name: str) -> int:
    """`VmRSS`: now. `VmHWM`: the most since the last `settle`."""
    found = re.search(rf"{name}:\s+(\d+) kB", Path("/proc/self/status").read_text())
    assert found is not None
    return int(found[1]) * 1024


def settle() -> int:
    """Give back memory that is free. Returns what is left."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")
    return memory("VmRSS")


async def measure() -> None:
    Ready.records = made(100)
    worker = Worker(Path(sys.argv[1]))
    first, second = json.loads(sys.argv[2])
    if first[0]["plugin"] == "ready":
        await worker.run(*first)
    else:
        await worker.check(*first)
    before = settle()
    await worker.run(*second)
    print(memory("VmHWM") - before)
    await worker.close()


if __name__ == "__main__":
    tune_interpreter()
    uvloop.run(measure())
