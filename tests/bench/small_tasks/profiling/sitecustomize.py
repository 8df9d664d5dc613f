"""Profiles a process from one SIGUSR2 to the next, and writes the result to `$BENCH_PROFILES/PID.prof`."""

import cProfile
import os
import signal
from pathlib import Path

_profiles: list[cProfile.Profile] = []


def _toggle_profile(*_: object) -> None:
    path = Path(os.environ["BENCH_PROFILES"], f"{os.getpid()}.started")
    if _profiles:
        _profiles.pop().dump_stats(path)
        path.rename(path.with_suffix(".prof"))
    else:
        path.touch()
        _profiles.append(cProfile.Profile())
        _profiles[0].enable()


signal.signal(signal.SIGUSR2, _toggle_profile)
