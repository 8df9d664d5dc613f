"""All paths agree on the names of credentials.

tests/node/commands/migrate/structure checks the settings of a database.
"""

import re
from collections.abc import Callable

import pytest

from collect_node.schema.connections import ConnectionSpec
from collect_node.schema.spec import TaskSpec
from node.commands.cli.connections.connector_tasks import list_option_rows
from node.commands.copy.arguments import CopyArguments, build_task
from node.services.audit.journal import diff_for_audit
from node.services.page.assets import FILES
from node.spec.connections import build_connection, list_api_credentials
from node.spec.credentials import list_credential_warnings, refuse_crawl_credentials, refuse_url_credentials
from node.spec.problems import SpecProblems, redact_value
from plugins.catalog.registry import Registry
from plugins.shared.options import credential_names
from tests.node.spec.credential_names import CREDENTIALS, ORDINARY

REGISTRY = Registry.from_entry_points()
API = "https://example.org/items"
VALUE = "hunter2"


def is_warned_of(**options: object) -> bool:
    return bool(list_credential_warnings(TaskSpec(source={"plugin": "p", **options}, sink=[])))


def is_refused(refuse: Callable[..., None], **options: object) -> bool:
    problems = SpecProblems()
    refuse(options, "/source", problems)
    return bool(problems.items)


def is_secret_of_copy(url: str, *settings: str) -> bool:
    arguments = CopyArguments(source=url, sink="items.jsonl", settings=settings)
    draft = build_task(
        arguments, {"source": ConnectionSpec(url=url), "sink": ConnectionSpec(url=arguments.sink)}, REGISTRY
    )
    return VALUE not in str(draft.table)


def is_secret_of_connection(url: str) -> bool:
    connection = build_connection("api", "default", ConnectionSpec(url=url), REGISTRY, granted=True)
    return VALUE in list_api_credentials(connection)


HTTP_PATHS: dict[str, Callable[[str], bool]] = {
    "header": lambda name: is_warned_of(headers={name: VALUE}),
    "url": lambda name: is_refused(refuse_url_credentials, url=f"{API}?{name}={VALUE}"),
    "crawl": lambda name: is_refused(refuse_crawl_credentials, urls=[f"{API}?{name}={VALUE * 3}"]),
    "copy": lambda name: is_secret_of_copy(f"{API}?{name}={VALUE}"),
    "copy --set": lambda name: is_secret_of_copy(API, f"source.params.{name}={VALUE}"),
    "connection": lambda name: is_secret_of_connection(f"{API}?{name}={VALUE}"),
    "audit": lambda name: VALUE not in str(diff_for_audit({}, {"source": {name: VALUE}})),
    "error": lambda name: VALUE not in redact_value(f"{API}?a=1&{name}={VALUE}"),
}
OTHER_PATHS: dict[str, Callable[[str], bool]] = {
    "config": lambda name: is_warned_of(config={"account": {name: VALUE}}),
    "sign-in": lambda name: is_warned_of(auth={"body": {name: VALUE}}),
    "connector": lambda name: next(list_option_rows({"properties": {name: {"type": "string"}}}))["type"] == "secret",
}


@pytest.mark.parametrize("path", [*HTTP_PATHS, *OTHER_PATHS])
def test_each_path_knows_the_same_credentials(path: str) -> None:
    is_hidden = (HTTP_PATHS | OTHER_PATHS)[path]
    assert [name for name in (*CREDENTIALS, *ORDINARY) if is_hidden(name)] == [*CREDENTIALS]
    assert is_hidden("key") == (path in HTTP_PATHS)


@pytest.mark.parametrize(
    ("name", "value", "is_likely"),
    [
        ("user_key", "9f3c1ab77d04e5fa", True),
        ("appid", "9f3c1ab77d04e5fa6b21c90d8e4f7a1b", True),
        ("wskey", "123e4567-e89b-12d3-a456-426614174000", True),
        ("project_key", "PLATFORM-2024", False),
        ("object_key", "reports/2024/01/summary.csv", False),
        ("commit", "9f3c1ab77d04e5fa6b21c90d8e4f7a1b", False),
        ("page_token", "9f3c1ab77d04e5fa6b21c90d8e4f7a1b", False),
    ],
)
def test_a_likely_credential_is_warned_of_but_not_refused(name: str, value: str, is_likely: bool) -> None:
    url = f"{API}?{name}={value}"
    assert is_warned_of(url=url) == is_likely
    assert is_warned_of(headers={name: value}) == is_likely
    assert is_warned_of(config={name: value}) == is_likely
    assert (value not in redact_value(url)) == is_likely
    assert not is_refused(refuse_url_credentials, url=url)


@pytest.mark.parametrize("name", ["CREDENTIAL", "ORDINARY"])
def test_the_page_has_the_same_patterns(name: str) -> None:
    (parts,) = re.findall(rf"const {name} = matchWhole\((.*?)\n\);", FILES["secrets.js"].read_text(), re.DOTALL)
    assert "".join(re.findall(r"'(.*)'", parts)) == getattr(credential_names, name).pattern
