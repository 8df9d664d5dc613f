"""What the mesh may ask pip for, the check of a connector's options, and manifests that travel with their task."""

import hashlib
import sys
from pathlib import Path
from typing import Any

import pytest

from collect_node.client.task_files import load_tasks
from collect_node.schema.connectors import ConnectorDetails, ConnectorRelease
from collect_node.schema.embedded import MAX_BYTES, embed_file, extract_file
from node.execution.host.installer import InstallError, _check_code_refused
from node.execution.host.programs import ProgramRules, Programs, check_release
from node.spec.connector_config import check_connector_config

MANIFEST = """\
streams: [{name: orders, class_name: source_declarative_manifest.components.Orders}]
spec:
  connection_specification:
    required: [login, region]
    properties:
      region: {enum: [eu, us], default: eu}
      login:
        oneOf:
          - {required: [key], properties: {kind: {const: key}, key: {type: string}}}
          - {required: [user], properties: {kind: {const: user}, user: {type: string}}}
version: 1.0.0
"""


@pytest.mark.parametrize(
    "package",
    [
        "--index-url=https://example.org", "-e.", "tap-x @ https://example.org/x.whl", "tap-x/../y", "./tap-x",
        "tap-x.whl", "tap-x==1.tar.gz", "tap-x.zip[a]", "tap-x\n", "tap-x\nother", "tap-x other", "tap-x;os_name=='a'",
        "tap-x==1 --hash=a", "git+https://example.org/tap-x", "tap-x===1", "tap-\u0445", "",
    ],
)  # fmt: skip
def test_a_release_has_only_names_and_versions(package: str) -> None:
    for release in (ConnectorRelease(packages=(package,)), ConnectorRelease(packages=("tap-x",), pins=(package,))):
        with pytest.raises(ValueError, match="not a package name"):
            check_release(release)


def test_a_pin_is_one_version() -> None:
    with pytest.raises(ValueError, match="NAME==VERSION"):
        check_release(ConnectorRelease(packages=("tap-x==1.*",), pins=("tap-x==1.*",)))


def test_each_package_must_be_listed() -> None:
    release = ConnectorRelease(packages=("Tap_X[s3]>=1,<2", "target.csv==1.0", "target-csv-evil", "my-tap-x"))
    check_release(release)
    programs = Programs(ProgramRules(packages=("tap-*", "Target_CSV")))
    assert programs.list_refused_packages(release) == ["target-csv-evil", "my-tap-x"]
    assert len(Programs(ProgramRules()).list_refused_packages(release)) == 4


@pytest.mark.parametrize(
    ("config", "wrong"),
    [
        ({"login": {"kind": "user", "user": {"secret": "USER"}}}, []),
        ({}, ["login"]),
        ({"login": {"kind": "key", "key": 5}, "region": "asia", "other": 1}, ["login/key", "region", "other"]),
    ],
)
def test_the_options_of_a_manifest_are_checked(config: dict[str, Any], wrong: list[str]) -> None:
    table = {"plugin": "airbyte", "program": "cdk", "manifest": embed_file(MANIFEST.encode()), "config": config}
    problems = check_connector_config(table, ConnectorDetails(plugin="airbyte", runs_manifests=True), "")
    assert [problem.pointer.removeprefix("/config/") for problem in problems] == wrong


@pytest.mark.costly
def test_a_task_takes_its_manifest_and_components_along(tmp_path: Path) -> None:
    (tmp_path / "shop.yaml").write_text(MANIFEST)
    (tmp_path / "components.py").write_text("class Orders: ...")
    for name in ("shop", "elsewhere"):
        (tmp_path / f"{name}.toml").write_text(f'source = {{plugin = "airbyte", manifest = "{name}.yaml"}}')
    source = load_tasks(tmp_path / "shop.toml")[0]["source"]
    assert [extract_file(source[key]).decode() for key in ("manifest", "components")] == [MANIFEST, "class Orders: ..."]
    assert load_tasks(tmp_path / "elsewhere.toml")[0]["source"]["manifest"] == "elsewhere.yaml"
    (tmp_path / "shop.yaml").write_text(hashlib.shake_128().hexdigest(60_000))
    assert load_tasks(tmp_path / "shop.toml")[0]["source"]["manifest"] == "shop.yaml"
    for wrong in (embed_file(bytes(MAX_BYTES + 1)), source["manifest"][:-12]):
        with pytest.raises(ValueError, match="damaged, or larger"):
            extract_file(wrong)


@pytest.mark.slow
async def test_a_release_of_airbyte_cdk_that_imports_what_a_manifest_names_is_refused(tmp_path: Path) -> None:
    script = r"""module=$(sed -n 's/.*class_name: \([a-z]*\).*/\1/p' "$5"); exec "$PYTHON" -IS -c "import $module" """
    (file := tmp_path / "cdk").write_text(f"#!/bin/sh\nPYTHON='{sys.executable}'\n{script}\n")
    file.chmod(0o700)
    with pytest.raises(InstallError, match="allow_components"):
        await _check_code_refused(file, "airbyte-cdk 7.0.0")
