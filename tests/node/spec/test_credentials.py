from typing import Any

import pytest

from collect_node.schema.spec import TaskSpec
from node.spec.credentials import list_credential_warnings


@pytest.mark.parametrize(
    ("options", "place", "remedy"),
    [
        (
            {"headers": {"Authorization": "Bearer abc123"}},
            "source.headers.Authorization",
            '{secret = "NAME"}',
        ),
        ({"headers": {"X-Api-Key": "abc123"}}, "source.headers.X-Api-Key", '{secret = "NAME"}'),
        ({"params": {"access_token": "abc123"}}, "source.params.access_token", '{secret = "NAME"}'),
        (
            {"url": "https://x.org/?a=1&api_key=abc123"},
            "source.url",
            '{secret = "NAME"} in params or headers',
        ),
        ({"parent": {"url": "https://x.org/?key=abc123"}}, "source.parent.url", "in params"),
        *(
            ({"url": f"https://x.org/?{name}=abc123"}, "source.url", "in params")
            for name in ("clientSecret", "access_key", "refreshToken", "Ocp-Apim-Subscription-Key")
        ),
        ({"config": {"app": {"id": 1, "secret": "abc123"}}}, "source.config.app.secret", '{secret = "NAME"}'),
        ({"dsn": "postgresql://ann:abc123@db/shop"}, "source.dsn", 'password = {secret = "NAME"}'),
    ],
)
def test_a_plain_credential_is_warned_of_and_not_repeated(options: dict[str, Any], place: str, remedy: str) -> None:
    for spec in (
        TaskSpec(source={"plugin": "p", **options}, sink=[]),
        TaskSpec(source={"plugin": "p"}, sink=[{"plugin": "q", **options}]),
    ):
        (warning,) = list_credential_warnings(spec)
        assert warning.startswith(f"{place.replace('source', 'sink') if spec.sink else place} holds")
        assert remedy in warning
        assert "collect secrets set" in warning
        assert "abc123" not in warning


@pytest.mark.parametrize(
    "options",
    [
        {"headers": {"Authorization": {"secret": "NAME"}, "X-Team": "data"}},
        {"config": {"token": {"secret": "API_TOKEN"}, "accounts": [{"password": {"secret": "SHOP_2024_PASSWORD"}}]}},
        {"params": {"page_token": "{cursor}", "sort": "key", "limit": 50}},
        {"url": "https://x.org/keys?page=2&token={cursor}", "next": "meta.token"},
        {"url": "mongodb://a,b:27017/shop", "key": ["id"], "query": "SELECT '://[', token FROM t"},
    ],
)
def test_harmless_options_get_no_credential_warning(options: dict[str, Any]) -> None:
    assert list_credential_warnings(TaskSpec(source={"plugin": "p", **options}, sink=[])) == []
