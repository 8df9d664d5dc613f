"""The servers that only the test of combinations needs."""

from collections.abc import Iterator

import pytest

from tests.combinations.api import serve_endpoint_files


@pytest.fixture
def rest_api() -> Iterator[str]:
    with serve_endpoint_files() as url:
        yield url
