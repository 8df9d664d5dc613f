"""Controls tasks with the package `collect_api`, which openapi-python-client has generated. Arguments: URL, token."""

import io
import json
import sys
from http import HTTPStatus

from collect_api import AuthenticatedClient
from collect_api.api.control import cancel_task, change_task, pause_task, resume_task, retry_task
from collect_api.api.tasks import create_task, create_tasks, list_tasks, read_task, wait_for_run
from collect_api.models import (
    BulkSubmitResult,
    ErrorPolicy,
    Limits,
    PatchBody,
    PluginTable,
    Problem,
    RecordCounts,
    Retry,
    RetryBody,
    Run,
    Task,
    TaskFile,
    TaskFileSinks,
    TaskPage,
)
from collect_api.types import File

client = AuthenticatedClient(sys.argv[1], token=sys.argv[2], raise_on_unexpected_status=True)


def build_table(plugin: str, path: str) -> PluginTable:
    table = PluginTable(plugin=plugin)
    table["path"] = path
    return table


def build_task_file(name: str, path: str = "rows.jsonl") -> TaskFile:
    return TaskFile(name=name, source=build_table("jsonl", path), sink=build_table("jsonl", f"out/{name}"))


def require_task(answer: Task | list[Task] | Problem | None) -> Task:
    assert isinstance(answer, Task), answer
    return answer


def wait_for_task(task: Task) -> Task:
    while True:
        response = wait_for_run.sync_detailed(task.id, client=client)
        if response.status_code != HTTPStatus.ACCEPTED:
            return require_task(response.parsed)


def submit_and_wait() -> None:
    task_file = build_task_file("python-copy")
    task_file.limits = Limits(timeout="1h30m", rate=1000)
    first = create_task.sync_detailed(client=client, body=task_file, idempotency_key="python-1")
    assert first.status_code == HTTPStatus.CREATED, first
    assert first.headers["Idempotency-Key"] == "python-1"
    task = require_task(first.parsed)
    repeated = create_task.sync_detailed(client=client, body=task_file, idempotency_key="python-1")
    assert (repeated.status_code, require_task(repeated.parsed).id) == (HTTPStatus.OK, task.id)

    ended = wait_for_task(task)
    assert isinstance(ended.run, Run)
    assert isinstance(ended.run.records, RecordCounts)
    assert (ended.state, ended.run.records.written) == ("succeeded", 3), ended
    assert require_task(read_task.sync(task.id, client=client)).state == "succeeded"
    page = list_tasks.sync(client=client, name="python-copy")
    assert isinstance(page, TaskPage), page
    assert [item.id for item in page.items] == [task.id]


def pause_resume_and_cancel() -> None:
    task_file = build_task_file("python-later")
    task_file.schedule = "every 365d"
    task = require_task(create_task.sync(client=client, body=task_file, idempotency_key="python-2"))
    assert require_task(pause_task.sync(task.id, client=client)).state == "paused"
    assert require_task(resume_task.sync(task.id, client=client)).state == task.state
    assert require_task(cancel_task.sync(task.id, client=client)).state == "cancelled"


def retry_failed_task() -> None:
    task_file = build_task_file("python-broken", "broken.jsonl")
    task_file.errors = ErrorPolicy(dead_letters=False)
    failed = wait_for_task(require_task(create_task.sync(client=client, body=task_file)))
    assert failed.state == "failed", failed
    retried = require_task(retry_task.sync(failed.id, client=client, body=RetryBody(attempts=1, delay="10ms")))
    assert retried.revision > failed.revision
    assert wait_for_task(retried).state == "failed"


def change_only_the_given_field() -> None:
    task_file = build_task_file("python-changed")
    task_file.schedule = "manual"
    task_file.retry = Retry(delay="7s")
    task = require_task(create_task.sync(client=client, body=task_file))
    changed = require_task(change_task.sync(task.id, client=client, body=PatchBody(retry=Retry(attempts=2))))
    assert changed.spec["retry"] == {"attempts": 2, "delay": 7}, changed.spec


def submit_several_tasks() -> None:
    task_file = TaskFile(name="python-split", source=build_table("jsonl", "rows.jsonl"), sinks=TaskFileSinks())
    assert isinstance(task_file.sinks, TaskFileSinks)
    task_file.sinks["archive"] = build_table("jsonl", "out/python-split")
    tasks = create_task.sync(client=client, body=task_file)
    assert isinstance(tasks, list), tasks
    assert [require_task(task).name for task in tasks] == ["python-split.archive"]

    line = json.dumps(build_task_file("python-line").to_dict())
    result = create_tasks.sync(client=client, body=File(io.BytesIO(line.encode())))
    assert isinstance(result, BulkSubmitResult), result
    assert (len(result.ids), result.rejected) == (1, []), result


def read_problems() -> None:
    missing = read_task.sync("nothing", client=client)
    assert isinstance(missing, Problem), missing
    assert missing.status == HTTPStatus.NOT_FOUND

    task_file = build_task_file("python-invalid")
    task_file.priority = 10
    invalid = create_task.sync(client=client, body=task_file)
    assert isinstance(invalid, Problem), invalid
    assert isinstance(invalid.errors, list)
    assert [error.pointer for error in invalid.errors] == ["/priority"]


with client:
    submit_and_wait()
    pause_resume_and_cancel()
    retry_failed_task()
    change_only_the_given_field()
    submit_several_tasks()
    read_problems()
