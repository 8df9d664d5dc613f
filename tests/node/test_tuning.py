"""A node needs enough open files."""

import resource

import pytest

from node.files import CannotStart
from node.tuning import MIN_OPEN_FILES, check_open_file_limit


@pytest.mark.parametrize("most", [10, MIN_OPEN_FILES - 1])
def test_too_few_open_files_are_refused_with_the_remedy(monkeypatch: pytest.MonkeyPatch, most: int) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (10, most))
    with pytest.raises(CannotStart, match=rf"can open {most} files \(ulimit -Hn\).*raise the limit"):
        check_open_file_limit()


@pytest.mark.parametrize("most", [MIN_OPEN_FILES, resource.RLIM_INFINITY])
def test_a_sufficient_open_file_limit_is_accepted(monkeypatch: pytest.MonkeyPatch, most: int) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (10, most))
    check_open_file_limit()
