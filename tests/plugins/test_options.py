from typing import Literal

import msgspec
import pytest

from collect_node._plugin.options import InvalidOption, MaybeSecret, Secret
from collect_node.plugin import PluginOptions, Retryable
from plugins.shared.options.decoding import OptionErrors, build_schema, decode_options, list_secrets, resolve_options
from plugins.sql.writing.sink import SqlSinkOptions

CANARY = "canary-8f2e"


class PageOptions(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    size: int
    by: Literal["page", "cursor"] = "page"


class SampleOptions(PluginOptions, kw_only=True):
    path: str
    token: Secret | None = None
    headers: dict[str, MaybeSecret] = {}
    pages: list[PageOptions] = []
    limit: int = 1

    def __post_init__(self) -> None:
        if self.limit == 13:
            raise InvalidOption("limit", "is unlucky", allowed="any other", remedy="take 14")


GOOD = {
    "path": "a",
    "token": {"secret": "T"},
    "headers": {"Accept": "json", "Authorization": {"secret": "A"}},
    "pages": [{"size": 5}],
}


def test_decode_keeps_names_and_resolve_puts_values() -> None:
    assert decode_options(SampleOptions, GOOD).token == "T"
    assert list_secrets(SampleOptions, GOOD) == ["A", "T"]
    resolved = resolve_options(SampleOptions, GOOD, {"T": "t!", "A": "a!"}.get)
    assert (resolved.token, resolved.headers) == ("t!", {"Accept": "json", "Authorization": "a!"})
    assert resolved.pages == [PageOptions(size=5)]
    with pytest.raises(Retryable, match="'A'"):
        resolve_options(SampleOptions, GOOD, {"T": "t!"}.get)


def test_every_error_has_its_place_and_its_remedy() -> None:
    with pytest.raises(OptionErrors) as caught:
        decode_options(
            SampleOptions,
            {
                "pth": "a",
                "token": CANARY,
                "headers": {"a/b": 3},
                "pages": [{"size": 1}, {"size": "x", "by": "pgae"}, 7],
                "limit": "2",
            },
        )
    problems = {problem.pointer: problem for problem in caught.value.problems}
    assert set(problems) == {
        "/pth",
        "/path",
        "/token",
        "/headers/a~1b",
        "/pages/1/size",
        "/pages/1/by",
        "/pages/2",
        "/limit",
    }
    assert problems["/pth"].remedy == "did you mean path?"
    assert problems["/path"].message == "is missing"
    assert problems["/token"].value == "***"
    assert problems["/pages/1/by"].allowed == ["cursor", "page"]
    assert problems["/limit"].value == "2"
    assert problems["/limit"].allowed == "integer"
    assert CANARY not in repr(caught.value.problems)
    assert CANARY not in str(caught.value)


def test_the_remedy_for_a_missing_option_has_its_examples() -> None:
    with pytest.raises(OptionErrors) as caught:
        decode_options(SqlSinkOptions, {"path": "shop.db"})
    assert [problem.remedy for problem in caught.value.problems] == ['add table, such as "orders" or "shop_{stream}"']


def test_a_plugin_may_refuse_a_value_itself() -> None:
    with pytest.raises(OptionErrors) as caught:
        decode_options(SampleOptions, {"path": "a", "limit": 13})
    (problem,) = caught.value.problems
    assert (problem.pointer, problem.value, problem.remedy) == ("/limit", 13, "take 14")


@pytest.mark.parametrize("value", [{"secret": 3}, {"secret": ""}, {"secret": "A", "x": 1}, ["a"], "plain"])
def test_a_secret_is_a_name_and_nothing_else(value: object) -> None:
    with pytest.raises(OptionErrors) as caught:
        decode_options(SampleOptions, {"path": "a", "token": value})
    assert [problem.pointer for problem in caught.value.problems] == ["/token"]


def test_schema_shows_secrets_as_a_task_gives_them() -> None:
    json_schema = build_schema(SampleOptions)
    assert json_schema["additionalProperties"] is False
    assert json_schema["properties"]["token"]["anyOf"][0]["required"] == ["secret"]
    assert {"type": "string"} in json_schema["properties"]["headers"]["additionalProperties"]["anyOf"]
    assert json_schema["properties"]["pages"]["items"] == {"$ref": "#/$defs/PageOptions"}
    assert json_schema["required"] == ["path"]
