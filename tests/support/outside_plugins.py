"""Installs a plugin that is not part of collect-node, into a folder that a single node can have on its PYTHONPATH."""

import shutil
from pathlib import Path
from textwrap import dedent

_GROUPS = {"Source": "sources", "Sink": "sinks", "Transform": "transforms"}


def install_plugin(folder: Path, code: str, *, name: str = "acme", version: str = "1.0") -> Path:
    """Install or upgrade a package with one module, as pip would, and return the folder.

    Args:
        folder: The folder for PYTHONPATH. It is created if it is missing.
        code: The text of the module. Its classes `AcmeSource`, `AcmeSink` and `AcmeTransform` become plugins, and
            its `SYSTEM` a system.
        name: The name of the module, the package and its plugins.
        version: The version of the package.

    """
    for earlier in [*folder.glob(f"{name}-*.dist-info"), *folder.glob("__pycache__")]:
        shutil.rmtree(earlier)
    metadata = folder / f"{name}-{version}.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
    points = [
        f"[collect_node.{group}]\n{name} = {name}:Acme{kind}\n"
        for kind, group in _GROUPS.items()
        if f"class Acme{kind}(" in code
    ]
    if "SYSTEM = System(" in code:
        points.append(f"[collect_node.systems]\n{name} = {name}:SYSTEM\n")
    (metadata / "entry_points.txt").write_text("".join(points))
    (folder / f"{name}.py").write_text(dedent(code))
    return folder
