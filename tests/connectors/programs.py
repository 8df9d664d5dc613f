"""Install third-party programs with `collect connectors install`, once."""

from pathlib import Path

from node.cli.app import run_command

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
        assert run_command(["connectors", "install", name, *packages, "--data-dir", str(DATA)]) == 0
    return file
