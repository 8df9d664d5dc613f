"""Install third-party programs with `collect connectors install`, once."""

import subprocess
import sys
from pathlib import Path

DATA = Path(__file__).parents[2] / ".venv-connectors"
PACKAGES = {
    "scrapy": "scrapy==2.19.0",
    "source-declarative-manifest": "airbyte-cdk==7.39.1",
    "tap-mysql": "pipelinewise-tap-mysql==1.6.0",
    "tap-rest-api-msdk": "tap-rest-api-msdk==1.4.2 setuptools<81",
    "target-csv": "meltanolabs-target-csv==0.5.0",
    "target-duckdb": "target-duckdb==0.8.0",
    "target-jsonl": "target-jsonl==0.1.4",
}
"""By the name of their command."""


def ensure_installed(name: str) -> Path:
    """Install the program if it is missing, and return the path of its command."""
    file = DATA / "connectors" / name / "bin" / name
    if not file.exists():
        packages = [f"--package={package}" for package in PACKAGES[name].split()]
        command = [str(Path(sys.executable).with_name("collect")), "connectors", "install", name, *packages]
        subprocess.run([*command, "--data-dir", str(DATA)], check=True)  # this process may run an event loop
    return file
