"""The tests. CONTRIBUTING.md explains their tiers."""

import sys

# Pytest explains a failed assertion only in test files, unless it is told of the modules that they share. Benchmarks
# and the simulator import this package without pytest.
if pytest := sys.modules.get("pytest"):
    PARTS = ("combinations", "contracts", "integration", "node", "page", "plugins", "scenarios", "support", "tui")
    pytest.register_assert_rewrite(*(f"tests.{part}" for part in PARTS))
