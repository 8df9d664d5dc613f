"""`collect doctor` lists the tasks whose warnings of 3.5.0 now stop them. The texts are those of that version."""

import msgspec
import pytest

from collect_node.schema.tasks import Run, StreamStatus, Task
from node.commands.cli.cluster.earlier_warnings import diagnose_defaults, diagnose_task
from tests.support.spec_checker import REGISTRY

SHORT = "rows may be missing: the pages ended after 40 rows, but the API reports 100"


def make_task(*warnings: str, error: str | None = None, **fields: object) -> Task:
    required = {field.name: None for field in msgspec.structs.fields(Task) if field.required}
    run = Run(id="1", state="succeeded", warnings=list(warnings), error=error)
    return Task(**required | {"name": "orders", "spec": {}, "run": run} | fields)


@pytest.mark.parametrize(
    ("warning", "outcome", "name"),
    [
        (SHORT, "stop", "missing-pages"),
        ("rows may be missing: records selects nested lists, and more says that", "stop", "nested-pages"),
        ("table t had values in note, which this task does not write, and they were lost with", "stop", "lost-values"),
        ("the source went back in t: its highest value is below the cursor, so it was", "stop", "restored-source"),
        ("up to 3 messages of t expired before they were read (offsets 1 to 3", "end as partial", "lost-messages"),
        ("a.csv: the table seems to begin in line 2; if so, set skip_lines = 1", "stop", "unclear-layout"),
        ("a.xlsx, sheet A: null is read for 2 formulas without a stored result", "stop", "uncomputed-formulas"),
        ("follow = ['/shop/*'] matches no new link, so only the pages in urls", "stop", "unmatched-selector"),
        ("a trigger of table t may skip new rows, which then count", "end as partial", "changed-by-trigger"),
        ("stored files such as a.pdf were kept, but may be out of date", "end as partial", "unchecked-download"),
    ],
)
def test_a_warning_that_now_stops_is_listed_with_its_line(warning: str, outcome: str, name: str) -> None:
    (diagnosis,) = diagnose_task(make_task(warning))
    assert diagnosis.what == f"task orders may {outcome} from now on, because its last run has warned: {warning}"
    assert diagnosis.remedy.endswith(f'set expect.dismiss = "{name}"')


def make_repeating_task(sink: dict[str, str], /, **fields: object) -> Task:
    required = {field.name: None for field in msgspec.structs.fields(StreamStatus) if field.required}
    stream = StreamStatus(**required | {"name": "tags", "warnings": ["each run appends all its rows again"]})
    return make_task(streams=[stream], spec={"source": {"plugin": "sql"}, "sink": [sink], **fields})


def test_a_table_that_is_appended_again_and_again_is_listed() -> None:
    (diagnosis,) = diagnose_task(make_repeating_task({"plugin": "http"}))
    assert "stops at the table tags" in diagnosis.what


@pytest.mark.parametrize(
    "task",
    [
        make_task("the copy has no key"),
        make_task("only some rows pass the policy, so rows may be missing; give BYPASSRLS to the user"),
        make_task(SHORT, spec={"expect": {"dismiss": "missing-pages"}}),
        make_task(SHORT, error=SHORT),
        make_task(run=None),
        make_repeating_task({"plugin": "http"}, streams={"t*": {"mode": "append"}}),
        make_repeating_task({"plugin": "kafka", "key": "id"}),
    ],
)
def test_other_tasks_are_not_listed(task: Task) -> None:
    assert list(diagnose_task(task)) == []


API = {"plugin": "http", "url": "https://example.org/{due:%F}"}
DAYS = {"schedule": "0 6 * * *", "source": API, "sink": [{"plugin": "jsonl", "path": "out", "mode": "append"}]}
HOOK = {"mode": "incremental", "source": {"plugin": "csv"}, "sink": [{"plugin": "http"}]}


@pytest.mark.parametrize(
    ("spec", "stated"),
    [
        (DAYS, 'overlap = "skip" and catch_up = "last"'),
        (DAYS | {"overlap": "queue"}, 'catch_up = "last"'),
        (HOOK, 'on_partition = "continue"'),
        (DAYS | {"defaults": {"overlap": "queue", "catch_up": "all"}}, ""),
        (DAYS | {"overlap": "skip", "catch_up": "last"}, ""),
        (HOOK | {"on_partition": "continue"}, ""),
        (HOOK | {"mode": "full"}, ""),
    ],
)
def test_a_task_with_earlier_defaults_is_listed(spec: dict[str, object], stated: str) -> None:
    diagnoses = diagnose_defaults(make_task(spec=spec), REGISTRY)
    assert [diagnosis.remedy.partition("first add ")[2] for diagnosis in diagnoses] == ([stated] if stated else [])
