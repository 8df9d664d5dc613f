"""Counts the calls of a process from one SIGUSR2 to the next, and writes them to `$BENCH_PROFILES/PID.prof` as JSON.

`pstats` would lose calls, because the generated methods of all dataclasses and named tuples have one name there.
"""

import cProfile
import json
import os
import signal
from pathlib import Path

_profiles: list[cProfile.Profile] = []


def _toggle_profile(*_: object) -> None:
    path = Path(os.environ["BENCH_PROFILES"], f"{os.getpid()}.started")
    if _profiles:
        profile = _profiles.pop()
        profile.disable()
        counts = [(entry.code, entry.callcount) for entry in profile.getstats() if not isinstance(entry.code, str)]
        path.write_text(json.dumps([(code.co_filename, code.co_firstlineno, code.co_name, n) for code, n in counts]))
        path.rename(path.with_suffix(".prof"))
    else:
        path.touch()
        _profiles.append(cProfile.Profile())
        _profiles[0].enable()


signal.signal(signal.SIGUSR2, _toggle_profile)
