"""An application moves into its own PostgreSQL schema, by following only what `collect migrate` prints.

It must then start, read its old data and write. A new application joins by a subclass of `Application` and one line.
"""

import re
import shlex
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.interop.applications import Application
from tests.interop.check_moves import create_owned_database, start_migration
from tests.interop.databases import Workshop
from tests.interop.gitea import Gitea
from tests.interop.mediawiki import MediaWiki
from tests.interop.synapse import Synapse

pytestmark = pytest.mark.slow
APPLICATIONS = [
    (Gitea, "sqlite"),
    (Gitea, "mysql"),
    (MediaWiki, "mysql"),
    (Synapse, "sqlite"),
]
OLD_LABEL = "Größe 🦭"
NEW_LABEL = "After the move"
_OPTION = re.compile(r"--(?:exclude|accept|advance-sequence) (?:'[^']*'|[^\s,;]+)")


def choose_answers(plan: str) -> list[str]:
    """Take the first option of each problem's remedy, unless its condition needs knowledge of the application."""
    answers = []
    for problem, remedy in re.findall(r"(?m)^  (\S.*)\n(?: {6}(.*))?", plan.partition("Problems:\n")[2]):
        option = _OPTION.search("; ".join(part for part in remedy.split("; or ") if not part.startswith("if ")))
        assert option, f"no remedy can be pasted for {problem}"
        answers.append(option[0])
    return answers


def follow_remedies(home: Path, source: str, sink: str) -> list[str]:
    """Migrate, and return the options that it took. The first plan must name all problems."""
    answers = list[str]()
    for _ in range(2):
        with start_migration(home, source, sink, *shlex.split(" ".join(answers))) as (process, log):
            code = process.wait()
        if code == 0:
            assert "Safe to switch" in log.read_text()
            return answers
        assert "Nothing was changed" in log.read_text()
        answers = choose_answers(log.read_text())
    pytest.fail(f"the remedies have led to further problems: {answers}")


@pytest.mark.parametrize(("kind", "system"), APPLICATIONS)
def test_an_application_works_after_its_move(
    request: pytest.FixtureRequest, postgresql: str, tmp_path: Path, kind: type[Application], system: str
) -> None:
    application = kind(tmp_path)
    source = Workshop(request, tmp_path).create_database(system)
    application.create_schema(source)
    application.write(source, OLD_LABEL)
    sink = create_owned_database(postgresql, "LOCALE 'C' TEMPLATE template0")
    application.create_schema(sink)

    answers = follow_remedies(tmp_path, source, sink)
    application.finish_move(sink)
    application.write(sink, NEW_LABEL)
    assert application.read(sink) == {OLD_LABEL, NEW_LABEL}
    assert [answer for answer in answers if not any(fnmatchcase(answer, known) for known in kind.answers)] == []
