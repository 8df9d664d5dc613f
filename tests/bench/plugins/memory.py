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

from node.base.tuning import tune_interpreter
from tests.bench.plugins.cases import make_flights
from tests.bench.plugins.worker import InProcessWorker, PreloadedSource


def read_memory(name: str) -> int:
    """`VmRSS`: now. `VmHWM`: the most since the last `reset_peak`."""
    match = re.search(rf"{name}:\s+(\d+) kB", Path("/proc/self/status").read_text())
    assert match is not None
    return int(match[1]) * 1024


def reset_peak() -> int:
    """Give back memory that is free. Returns what is left."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")
    return read_memory("VmRSS")


async def measure_memory() -> None:
    PreloadedSource.records = make_flights(100)
    worker = InProcessWorker(Path(sys.argv[1]))
    first, second = json.loads(sys.argv[2])
    if first[0]["plugin"] == "ready":
        await worker.run(*first)
    else:
        await worker.check(*first)
    before = reset_peak()
    await worker.run(*second)
    print(read_memory("VmHWM") - before)
    await worker.close()


if __name__ == "__main__":
    tune_interpreter()
    uvloop.run(measure_memory())
