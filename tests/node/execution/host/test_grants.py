"""Which jobs may have the command of a connection run.

`tests.plugins.shared.credentials` has the routes through a node.
"""

import contextlib
from pathlib import Path

import pytest
from msgspec.structs import replace

from collect_node.plugin import CollectError
from collect_node.schema.access import TenantPolicy
from collect_node.schema.connections import ConnectionSpec
from node.config.config import load_config
from node.config.sources import ConfigError
from node.execution.host.grants import Grants
from node.execution.host.plugin_context import PluginCounters
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import JobPlugins
from node.execution.host.roots import FolderRoots
from node.execution.host.sandbox import Sandboxes
from node.execution.host.secrets import Secrets, build_connection_variable
from node.spec.connections import Connection, build_connection
from plugins.catalog.registry import Registry
from plugins.shared.network.net import NetworkRules
from tests.node.execution.conftest import job


def build_shop(url: str = "postgresql://u@db.example.org/shop", credentials: str | None = "rds") -> Connection:
    spec = ConnectionSpec(url=url, credentials=credentials)
    return build_connection("shop", "default", spec, Registry.from_entry_points(), granted=True)


def load_grants(folder: Path, section: str) -> Grants:
    (folder / "node.toml").write_text(f"[credentials.rds]\n{section}")
    return Grants(load_config(None, {}, {}, cwd=folder).credentials)


@pytest.mark.parametrize("is_allowed", [False, True])
def test_a_site_runs_a_command_only_for_a_connection_that_it_allows(tmp_path: Path, *, is_allowed: bool) -> None:
    command = f'["sh", "-c", "echo token | tee {tmp_path}/ran"]'
    roots = FolderRoots({})
    rules = NetworkRules()
    host = PluginHost(
        registry=Registry.from_entry_points(),
        roots=roots,
        secrets=Secrets(None, build_connection_variable(build_shop())),
        metrics=PluginCounters().get_metrics,
        log=print,
        network=rules,
        sandboxes=Sandboxes(roots, rules),
        grants=load_grants(tmp_path, f'command = {command}\nconnections = ["shop"]\nhosts = ["*.example.org"]'),
    )
    source = {"plugin": "sql", "connection": "shop", "table": "t"}
    policy = TenantPolicy(secrets=("shop@default",) if is_allowed else ())
    plugins = JobPlugins(job(source, spec={"isolated": True}, tenant="upstream", policy=policy), host)
    with contextlib.nullcontext() if is_allowed else pytest.raises(CollectError, match="the site does not allow"):
        assert plugins.prepare_source()[1].options.password == "token"
    assert (tmp_path / "ran").exists() == ("token" in plugins.credentials.secret_values) == is_allowed


def test_a_grant_needs_an_admin_of_the_mesh_and_the_right_system(tmp_path: Path) -> None:
    grants = load_grants(tmp_path, 'role = "host"\nconnections = ["shop"]')
    bucket = build_shop("s3://bucket/shop")
    assert grants.find_grant(bucket).aws_keys is not None
    with pytest.raises(CollectError, match="only an admin of the whole mesh"):
        grants.find_grant(replace(bucket, info=replace(bucket.info, granted=False)))
    with pytest.raises(CollectError, match="a role serves only S3"):
        grants.find_grant(build_shop())
    assert grants.find_grant(build_shop("s3://bucket/shop", None)) == (None, None, ())


@pytest.mark.parametrize(
    ("section", "error"),
    [
        ('role = "host"', "needs credentials.rds.connections"),
        ('connections = ["a"]', "needs either"),
        ('connections = ["a"]\nrole = "host"\ncommand = ["x"]', "needs either"),
        ('connections = ["a"]\nrole = "writer"', "arn:aws:iam"),
        ('connections = ["a"]\nrole = "host"\nexternal_id = "abc"', "has no effect"),
        ('connections = ["*"]\nrole = "host"', "NAME@TENANT"),
    ],
)
def test_an_incomplete_section_stops_the_node(tmp_path: Path, section: str, error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        load_grants(tmp_path, section)
