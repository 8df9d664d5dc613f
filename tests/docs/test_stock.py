"""Every example has a test that runs it.

New commands, tasks and parts of node.toml are run without further work. For any other new example, write a test and
name it here.
"""

import re
import tomllib
from collections import Counter

from tests.docs.blocks import ALL_PAGES, DEPLOY_PAGE, GUIDES, read_blocks, read_commands, read_examples
from tests.tools.reference import ROOT

OUTPUT_LANGUAGES = {"text", "console", "json"}
"""What a program prints."""
BLOCKS = {
    ("airflow-and-dbt.md", "sh orchestrator"): 3,  # the same tools and examples: make orchestrators
    ("airflow-and-dbt.md", "toml orchestrator"): 1,  # the step of orchestration.md
    ("cache.md", "promql"): 1,  # tests/node/services/metrics/test_prometheus.py
    ("architecture.md", "diff"): 1,  # test_stage_example.py
    ("architecture.md", "python"): 1,  # test_stage_example.py
    ("client.md", "python"): 2,  # test_client.py
    ("connections.md", "sh connections"): 6,  # test_connections.py
    ("connections.md", "toml connections"): 1,  # test_connections.py
    ("application.md", "python"): 5,  # test_application.py
    ("cron-and-containers.md", "crontab"): 1,  # only calls the page's commands, which are run
    ("daily-loads.md", "toml daily"): 1,  # test_daily_loads.py
    ("extending.md", "python"): 3,  # test_service.py
    ("doubts.md", "toml part"): 1,  # test_doubts.py
    ("fields.md", "sql"): 1,  # test_readers.py
    ("files.md", "python"): 1,  # test_readers.py
    ("http.md", "toml part"): 6,  # test_tasks.py
    ("http-sink.md", "toml part"): 2,  # test_tasks.py
    ("many-urls.md", "python"): 7,  # test_many_urls.py
    ("many-urls.md", "sh batch"): 9,  # test_many_urls.py
    ("many-urls.md", "sh curl"): 7,  # test_many_urls.py
    ("many-urls.md", "sh list"): 2,  # test_many_urls.py
    ("move-an-application.md", "sql"): 2,  # tests/interop/check_applications.py
    ("http.md", "toml graphql"): 1,  # tests/plugins/http/test_django.py
    ("curl.md", "sh curl"): 11,  # test_curl.py
    ("orchestration.md", "toml steps"): 1,  # tests/integration/test_orchestration.py
    ("orchestration.md", "toml chain"): 2,  # tests/integration/test_orchestration.py
    ("parquet.md", "sql"): 1,  # test_readers.py
    ("postgresql-changes.md", "sql"): 1,  # test_readers.py
    ("privileges.md", "sql"): 4,  # test_privileges.py
    ("programs.md", "python"): 1,  # test_tasks.py
    ("python.md", "python"): 1,  # test_tasks.py
    ("python-and-notebooks.md", "python"): 8,  # test_notebook.py
    ("python-source.md", "python"): 1,  # test_tutorials.py
    ("rabbitmq.md", "sh untested"): 1,  # it changes a policy of the reader's own broker
    ("releasing.md", "sh untested"): 2,  # they need root, and the tag of a release
    ("permits.md", "python"): 1,  # test_service.py
    ("sink-state-example.md", "sh state"): 3,  # test_sink_state.py
    ("sink-state-example.md", "sql"): 3,  # test_sink_state.py
    ("stores.md", "sql"): 1,  # test_tasks.py
    ("tasks-in-git.md", "python"): 1,  # test_tutorials.py
    ("warehouses.md", "sql untested"): 3,  # the page says that nothing runs them
    ("warehouses.md", "toml dlt"): 2,  # tests/interop/check_dlt.py
    ("writing-plugins.md", "python"): 7,  # test_pages.py
    ("writing-plugins.md", "python ftp"): 1,  # test_pages.py
    ("writing-plugins.md", "toml pyproject"): 2,  # below
}
FILES = (
    r"(__init__|demo|demo_batch|demo_sites|nodes|bars)\.py",  # make demo demo-sites
    r"helpdesk\.py",  # test_tutorials.py
    r"(airflow_dag|dagster_asset)\.py",  # make orchestrators
    r"dlt_step\.py",  # make interop
    r"data/.*|.*README\.md",
    r"deploy/collect-node\.service",  # make install-test
    r"deploy/(Containerfile|compose\.yaml|kubernetes/(kustomization|network|nodes)\.yaml)",  # make deploy-test
    r"deploy/haproxy\.cfg",  # test_haproxy.py
    r"monitoring/(dashboard\.json|prometheus\.yml|rules\.yml)",  # test_prometheus.py
    r"(ftp|acme)/.*",  # tests/plugins/test_example_package.py and test_example_system.py
    r".*(__pycache__/.*|cluster\.key)|deploy/work/.*",  # not in the repository
)
TUTORIAL_COMMANDS = "".join(text for page in ALL_PAGES if page not in GUIDES for text in read_blocks(page, "sh"))


def test_each_block_is_run() -> None:
    kinds = [(page.name, kind) for page in ALL_PAGES for kind, _ in read_examples(page)]
    assert Counter(each for each in kinds if each[1] not in {"sh", "toml", *OUTPUT_LANGUAGES}) == BLOCKS


def test_each_task_of_a_tutorial_is_run() -> None:
    for text in (text for page in ALL_PAGES if page not in GUIDES for text in read_blocks(page, "toml")):
        file = text.split()[1]
        commands = (f"submit {file}", f"copy {file}", f"task apply {file.partition('/')[0]} ")
        assert any(f"collect {command}" in TUTORIAL_COMMANDS for command in commands)


def test_the_groups_of_entry_points_are_those_of_the_example_packages() -> None:
    def list_groups(texts: list[str]) -> set[str]:
        return {group for text in texts for group in tomllib.loads(text)["project"]["entry-points"]}

    packages = [file.read_text() for file in ROOT.glob("examples/*/pyproject.toml")]
    assert list_groups(read_blocks(ROOT / "docs/develop/writing-plugins.md", "toml pyproject")) <= list_groups(packages)


def test_each_way_to_deploy_is_tried() -> None:
    """By `make install-test` and `make deploy-test`."""
    tried = ("systemd", "Containers on one host", "Kubernetes")
    assert read_commands(DEPLOY_PAGE) == [line for section in tried for line in read_commands(DEPLOY_PAGE, section)]


def test_each_file_is_run() -> None:
    folder = ROOT / "examples"
    for name in (str(path.relative_to(folder)) for path in folder.rglob("[!.]*") if path.is_file()):
        assert f"collect submit examples/{name}" in TUTORIAL_COMMANDS or re.fullmatch("|".join(FILES), name), name
