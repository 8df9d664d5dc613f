"""The location of the example files for deployments."""

from pathlib import Path

DEPLOY = Path(__file__).parents[2] / "examples" / "deploy"
