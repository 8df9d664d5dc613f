"""/v1/tasks: create, list and read tasks.

Control of tasks: one, all that match a filter, all of a tenant; change, replace, delete.

/v1/tasks/{id}/...: look closer at one task.
"""

import contextlib
import dataclasses
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from typing import Annotated, Any, Literal

from aiohttp import web
from msgspec import Meta

from collect_node.schema.cluster import MatchCount
from collect_node.schema.spec import NewTask, TaskFile
from collect_node.schema.tasks import (
    TASK_STATES,
    TERMINAL,
    Coverage,
    DeadLetterPage,
    ErrorEntry,
    FailureSummary,
    LogEntry,
    Run,
    Shard,
    SubmitPlan,
    Task,
    TaskExplanation,
    TaskPage,
)
from node.api.context import record_change
from node.api.request import (
    MAX_LIMIT,
    Nothing,
    PatchBody,
    RetryBody,
    RunBody,
    check_parameters,
    decode_task,
    given,
    given_key,
    idempotency_key,
    if_match,
    parameter_flag,
    parameter_int,
    read_body,
    read_table,
    ref_of,
    tenant_of,
)
from node.api.response import (
    BYTES,
    ENCODER,
    JSON,
    NDJSON,
    TOML,
    json_answer,
    list_answer,
    stream_answer,
    task_answer,
    wants_lines,
)
from node.api.route import IF_MATCH, KEY, TENANT, Handler, Parameter, Route, own_tenant, part
from node.problems import Refused, bad_parameter, invalid
from node.services.tasks.failures import FailureReport
from node.services.tasks.order import ORDERS, VALUES
from node.services.tasks.plan import SubmitPlans
from node.services.tasks.router import Query, TaskRouter
from node.spec.check import Checked
from node.spec.model import Section
from node.spec.problems import InvalidSpec


async def create(request: web.Request) -> web.Response:
    """201 with the task; 200 if it already exists under the same key or name. With `sinks`, the answer is a list with
    one task per sink. Either all of them are created, or none.
    """
    check_parameters(request, "durability", "force")
    router, key = part(request, TaskRouter), given_key(request)
    specs, has_sinks = await _checked(request, router, await read_body(request))
    submitted = await router.submit(
        specs,
        key=key,
        durability=parameter_int(request, "durability", low=1, high=2),
        force=parameter_flag(request, "force"),
    )
    status, headers = 201 if submitted.created else 200, {"Idempotency-Key": submitted.key}
    headers["X-Collect-Durability"] = str(submitted.durability)
    if has_sinks:
        return json_answer(submitted.tasks, status=status, headers=headers)
    (task,) = submitted.tasks
    return task_answer(task, status=status, headers={**headers, "Location": f"/v1/tasks/{task.id}"})


async def _checked(request: web.Request, router: TaskRouter, body: bytes) -> tuple[list[Checked], bool]:
    """The tasks of a submit, and whether it has `sinks`."""
    checker, is_json = router.checker(own_tenant(request)), request.content_type != TOML
    if is_json and router.precedent and (checked := checker.check_like(router.precedent, body)):
        return [checked], False
    value = decode_task(request, body)
    with refused_if_invalid():
        specs = await checker.check_file_in_turns(value)
    if is_json:
        router.precedent = checker.lasting_precedent(body, specs[0]) or router.precedent
    return specs, "sinks" in value


async def plan(request: web.Request) -> web.Response:
    check_parameters(request, "force")
    value = decode_task(request, await read_body(request))
    with refused_if_invalid():
        specs = await part(request, TaskRouter).checker(own_tenant(request)).check_file_in_turns(value)
    return json_answer(await part(request, SubmitPlans).plan(specs, force=parameter_flag(request, "force")))


@contextlib.contextmanager
def refused_if_invalid() -> Iterator[None]:
    """The refusal names all errors of a task."""
    try:
        yield
    except InvalidSpec as error:
        raise invalid(error.items) from None


MAX_NAME_PATTERN = 256
"""Characters. The time to compile a pattern grows with the square of its length."""


def query_of(request: web.Request) -> Query:
    """The filter of a list, or of a change of many tasks."""
    states = tuple(word for text in request.query.getall("state", []) for word in text.split(",") if word)
    last_run = request.query.get("last_run")
    _check_states("state", states, TASK_STATES)
    _check_states("last_run", [last_run] if last_run else [], sorted(TERMINAL))
    if len(request.query.get("name", "")) > MAX_NAME_PATTERN:
        raise bad_parameter("name", f"is longer than {MAX_NAME_PATTERN} characters")
    return Query(
        state=states,
        tenant=tenant_of(request),
        name=request.query.get("name"),
        last_run=last_run,
        limit=parameter_int(request, "limit", low=1, high=MAX_LIMIT) or 100,
        cursor=request.query.get("cursor"),
    )


def _check_states(parameter: str, given: Iterable[str], known: Sequence[str]) -> None:
    for state in given:
        if state not in known:
            raise bad_parameter(
                parameter, f"unknown state {state[:64]!r}", value=state[:64], allowed=list(known)
            )


async def listing(request: web.Request) -> web.Response:
    check_parameters(request, "state", "tenant", "name", "last_run", "sort", "limit", "cursor")
    query = query_of(request)
    query.sort = request.query.get("sort")
    if query.sort is not None and query.sort not in ORDERS:
        raise bad_parameter("sort", "is not a sort order", value=query.sort[:64], allowed=list(ORDERS))
    page = await part(request, TaskRouter).query(query)
    if wants_lines(request):
        answer = list_answer(request, page.items)
        if page.next:
            answer.headers["X-Collect-Next"] = page.next
        return answer
    return json_answer(page)


async def read(request: web.Request) -> web.Response:
    check_parameters(request, "tenant")
    return task_answer(await part(request, TaskRouter).get(ref_of(request), tenant=tenant_of(request)))


async def read_failures(request: web.Request) -> web.Response:
    """Retry all tasks of a group when its cause is removed."""
    check_parameters(request)
    return json_answer(await part(request, FailureReport).failures(own_tenant(request)))


DURABILITY = Parameter(
    "durability",
    "How many disks must hold the task before the answer (1 or 2). If too few do, the answer is 503.",
    Literal[1, 2],
)
_STATES = "^({0})(,({0}))*$".format("|".join(TASK_STATES))
_ORDERS = f"^-?({'|'.join(VALUES)})$"
FORCE = Parameter(
    "force", "Collect everything again: a covered range, or an incremental task from its start.", bool
)
FILTERS = (
    Parameter("state", "Task states, separated by commas.", Annotated[str, Meta(pattern=_STATES)]),
    Parameter("tenant", "The tenant."),
    Parameter(
        "name",
        "The task name. `*` matches any text, as in `feed-*`. The name of a task with `sinks` finds all its tasks.",
    ),
    Parameter(
        "last_run",
        "How the last run has ended, as in `failed`. This finds scheduled tasks too.",
        Literal["succeeded", "partial", "failed", "cancelled"],
    ),
)
PAGING = (
    Parameter("limit", "Items per page.", Annotated[int, Meta(ge=1, le=MAX_LIMIT)]),
    Parameter("cursor", "`next` of the page before."),
)

TASKS_ROUTES = (
    Route(
        method="POST",
        path="/v1/tasks",
        handler=create,
        name="create_task",
        about="Create a task. Resubmitting a named task gives 200 and a new run, unless it is incremental and active.",
        tag="tasks",
        role="operator",
        scope="tenant",
        parameters=(
            DURABILITY,
            FORCE,
            KEY,
        ),
        body=TaskFile,
        media=(JSON, TOML),
        answers={201: Task | list[Task], 200: Task | list[Task]},
        problems=(409, 422, 429, 503, 507),
    ),
    Route(
        method="POST",
        path="/v1/tasks/plan",
        handler=plan,
        name="plan_task",
        about="What a submit would do with this task, or with the task for each of its `sinks`. It changes nothing.",
        tag="tasks",
        role="operator",
        scope="tenant",
        parameters=(FORCE,),
        body=TaskFile,
        media=(JSON, TOML),
        answers={200: list[SubmitPlan]},
        problems=(404, 409, 422, 429, 503),
    ),
    Route(
        method="GET",
        path="/v1/tasks",
        handler=listing,
        name="list_tasks",
        about="A page of the tasks that match.",
        tag="tasks",
        role="viewer",
        scope="tenant",
        parameters=(
            *FILTERS,
            Parameter(
                "sort", "The sort key. A leading `-` reverses it.", Annotated[str, Meta(pattern=_ORDERS)]
            ),
            *PAGING,
        ),
        answers={200: TaskPage},
        answer_media=(JSON, NDJSON),
        problems=(503,),
    ),
    Route(
        method="GET",
        path="/v1/failures",
        handler=read_failures,
        name="read_failures",
        about="Why tasks failed: one group for each cause, from the 1000 tasks that failed last.",
        tag="tasks",
        role="viewer",
        scope="tenant",
        answers={200: FailureSummary},
        problems=(503,),
    ),
    Route(
        method="GET",
        path="/v1/tasks/{id}",
        handler=read,
        name="read_task",
        about="One task, by id, unique prefix of an id, or name. Its revision is the ETag.",
        tag="tasks",
        role="viewer",
        scope="tenant",
        parameters=(TENANT,),
        answers={200: Task},
        problems=(404, 409, 503),
    ),
)


ACTIONS = ("run", "pause", "resume", "retry", "cancel")
BODIES: dict[str, type[Section]] = {"run": RunBody, "retry": RetryBody}


async def act(request: web.Request) -> web.Response:
    """pause, resume, retry or cancel one task."""
    action = request.match_info["action"]
    return await _control(request, action, await _arguments(request, action))


async def patch(request: web.Request) -> web.Response:
    """Fields that the body omits keep their values."""
    body, table = await read_table(request, PatchBody)
    return await _control(request, "patch", given(body, table))


async def replace(request: web.Request) -> web.Response:
    value = decode_task(request, await read_body(request))
    with refused_if_invalid():
        spec = part(request, TaskRouter).checker(own_tenant(request)).check_object(value)
    await part(request, TaskRouter).ask_services([spec])
    return await _control(request, "replace", {"spec": spec.data}, spec.hints)


async def delete(request: web.Request) -> web.Response:
    """Returns the task as it was before the deletion."""
    return await _control(request, "delete", {})


class StateBody(Section):
    """`cursor`: a value of the incremental field, or a position of the source."""

    cursor: Any


async def set_state(request: web.Request) -> web.Response:
    check_parameters(request, "tenant")
    body, _ = await read_table(request, StateBody)
    return await _control(request, "state", {"cursor": ENCODER.encode(body.cursor)})


async def reset_state(request: web.Request) -> web.Response:
    return await _control(request, "state", {})


async def discard_dead_letters(request: web.Request) -> web.Response:
    return await _control(request, "discard", {})


class NormalBody(Section):
    """`run`: its id; by default the last unusual run. `undo`: remove the mark."""

    run: str | None = None
    undo: bool = False


async def mark_normal(request: web.Request) -> web.Response:
    check_parameters(request, "tenant")
    body, _ = await read_table(request, NormalBody)
    return await _control(request, "unusual" if body.undo else "normal", {"run": body.run})


async def _control(
    request: web.Request, action: str, arguments: dict[str, Any], hints: tuple[str, ...] = ()
) -> web.Response:
    check_parameters(request, "tenant")
    key = idempotency_key(request)
    before = None
    with contextlib.suppress(Refused):  # the change itself says what is wrong
        before = await part(request, TaskRouter).get(ref_of(request), tenant=tenant_of(request))
    task = await part(request, TaskRouter).control(
        ref_of(request), action, arguments, tenant=tenant_of(request), if_match=if_match(request), key=key
    )
    record_change(request, _audited(before), None if action == "delete" else _audited(task))
    task.warnings += hints
    return task_answer(task, headers={"Idempotency-Key": key})


def _audited(task: Task | None) -> dict[str, Any] | None:
    return None if task is None else {**task.spec, "priority": task.priority, "state": task.state}


async def act_many(request: web.Request) -> web.Response:
    """Without a filter, `all=true` is required, so that a forgotten filter cannot stop everything."""
    check_parameters(request, "state", "tenant", "name", "last_run", "all")
    query = query_of(request)
    filters = (query.state, request.query.get("tenant"), query.name, query.last_run)
    if not (any(filters) or parameter_flag(request, "all")):
        raise bad_parameter(
            "all",
            "no filter is given; all=true means all tasks",
            allowed=["state", "tenant", "name", "last_run"],
        )
    return await _many(request, query)


async def act_tenant(request: web.Request) -> web.Response:
    check_parameters(request)
    return await _many(request, Query(tenant=request.match_info["tenant"]))


async def _many(request: web.Request, query: Query) -> web.Response:
    action, key = request.match_info["action"], idempotency_key(request)
    told = await part(request, TaskRouter).control_many(
        action, query, await _arguments(request, action), key=key
    )
    record_change(request, None, {"tasks": told})
    return json_answer(MatchCount(told=told), headers={"Idempotency-Key": key})


async def _arguments(request: web.Request, action: str) -> dict[str, Any]:
    body, table = await read_table(request, BODIES.get(action, Nothing))
    return given(body, table)


def _act_route(path: str, handler: Any, name: str, about: str, answer: Any, *parameters: Any) -> list[Route]:
    """One operation per action. Only run and retry have arguments."""
    return [
        Route(
            method="POST",
            path=path.replace("{action}", "{action:" + action + "}"),
            handler=handler,
            name=f"{action}_{name}",
            about=about.replace("{action}", action.capitalize()),
            tag="control",
            role="operator",
            scope="tenant",
            parameters=(*parameters, KEY),
            body=BODIES.get(action, Nothing),
            body_required=False,
            answers={200: answer},
            problems=(404, 409, 412, 422, 503, 507),
        )
        for action in ((*ACTIONS, "delete") if handler is act_many else ACTIONS)
    ]


def _change_route(method: str, handler: Any, about: str, body: Any) -> Route:
    return Route(
        method=method,
        path="/v1/tasks/{id}",
        handler=handler,
        name={"PUT": "replace", "PATCH": "change", "DELETE": "delete"}[method] + "_task",
        about=about,
        tag="control",
        role="operator",
        scope="tenant",
        parameters=(TENANT, IF_MATCH, KEY),
        body=body,
        media=(JSON, TOML) if method == "PUT" else (JSON,),
        answers={200: Task},
        problems=(404, 409, 412, *((422,) if body is not None else ()), 503, 507),
    )


def _state_route(method: str, handler: Any, about: str, body: Any) -> Route:
    route = _change_route(method, handler, about, body)
    return dataclasses.replace(route, path=f"{route.path}/state", name=handler.__name__, media=(JSON,))


CONTROL_ROUTES = (
    dataclasses.replace(
        _change_route(
            "PATCH",
            mark_normal,
            "Say that an unusual run was normal. Runs like it raise no alert.",
            NormalBody,
        ),
        method="POST",
        path="/v1/tasks/{id}/normal",
        name="mark_normal",
        body_required=False,
    ),
    dataclasses.replace(
        _change_route(
            "DELETE", discard_dead_letters, "Delete all dead letters of a task without delivering them.", None
        ),
        path="/v1/tasks/{id}/dead-letters",
        name="discard_dead_letters",
    ),
    _state_route("PUT", set_state, "Move the cursor. The next run continues from there.", StateBody),
    _state_route(
        "DELETE", reset_state, "Forget cursor and coverage. The next run replaces the result.", None
    ),
    *_act_route("/v1/tasks/{id}/{action}", act, "task", "{action} one task.", Task, TENANT, IF_MATCH),
    *_act_route(
        "/v1/tasks:{action}",
        act_many,
        "tasks",
        "{action} all tasks that match the filter.",
        MatchCount,
        *FILTERS,
        Parameter("all", "Select all tasks. Required if no filter is given.", bool),
    ),
    *_act_route(
        "/v1/tenants/{tenant}/{action}", act_tenant, "tenant", "{action} all tasks of a tenant.", MatchCount
    ),
    _change_route("PUT", replace, "Replace the task's spec.", NewTask),
    _change_route("PATCH", patch, "Change priority, limits or retry.", PatchBody),
    _change_route("DELETE", delete, "Delete the task, and return it as it was.", None),
)


async def runs(request: web.Request) -> web.StreamResponse:
    check_parameters(request, "tenant")
    return list_answer(
        request, await part(request, TaskRouter).runs(ref_of(request), tenant=tenant_of(request))
    )


async def shards(request: web.Request) -> web.StreamResponse:
    """One page. If it is full, the header Link names the next."""
    check_parameters(request, "tenant", "run", "offset", "limit", "by_state")
    offset = parameter_int(request, "offset", low=0, high=1 << 31) or 0
    limit = parameter_int(request, "limit", low=1, high=MAX_LIMIT) or MAX_LIMIT
    found = await part(request, TaskRouter).shards(
        ref_of(request),
        tenant=tenant_of(request),
        run=request.query.get("run"),
        page=slice(offset, offset + limit),
        by_state=parameter_flag(request, "by_state"),
    )
    answer = list_answer(request, found)
    if len(found) == limit:
        following = request.rel_url.update_query(run=found[0].run, offset=offset + limit)
        answer.headers["Link"] = f'<{following}>; rel="next"'
    return answer


async def coverage(request: web.Request) -> web.StreamResponse:
    check_parameters(request, "tenant")
    return json_answer(await part(request, TaskRouter).coverage(ref_of(request), tenant=tenant_of(request)))


async def task_log(request: web.Request) -> web.StreamResponse:
    check_parameters(request, "tenant")
    return list_answer(
        request, await part(request, TaskRouter).log(ref_of(request), tenant=tenant_of(request))
    )


async def errors(request: web.Request) -> web.StreamResponse:
    check_parameters(request, "tenant")
    return list_answer(
        request, await part(request, TaskRouter).errors(ref_of(request), tenant=tenant_of(request))
    )


async def why(request: web.Request) -> web.StreamResponse:
    check_parameters(request, "tenant")
    return json_answer(await part(request, TaskRouter).why(ref_of(request), tenant=tenant_of(request)))


async def dead_letters(request: web.Request) -> web.StreamResponse:
    """Returns one page. As NDJSON without a limit, returns everything from the cursor on."""
    check_parameters(request, "tenant", "limit", "cursor")
    limit = parameter_int(request, "limit", low=1, high=MAX_LIMIT)
    if wants_lines(request) and limit is None:
        return await stream_answer(request, _all_letters(request), NDJSON)
    page = await part(request, TaskRouter).dead_letters(
        ref_of(request),
        tenant=tenant_of(request),
        cursor=request.query.get("cursor"),
        limit=limit or MAX_LIMIT,
    )
    return list_answer(request, page.items) if wants_lines(request) else json_answer(page)


async def _all_letters(request: web.Request) -> AsyncIterator[bytes]:
    cursor = request.query.get("cursor")
    while True:
        page = await part(request, TaskRouter).dead_letters(
            ref_of(request), tenant=tenant_of(request), cursor=cursor, limit=MAX_LIMIT
        )
        yield ENCODER.encode_lines(page.items)
        cursor = page.next
        if cursor is None:
            return


async def export(request: web.Request) -> web.StreamResponse:
    """The bytes of one file in the format of the sink."""
    check_parameters(request, "tenant")
    chunks = part(request, TaskRouter).export(ref_of(request), tenant=tenant_of(request))
    return await stream_answer(request, chunks, BYTES)


def _route(
    name: str, handler: Handler, about: str, answer: Any, *parameters: Any, lines: bool = True
) -> Route:
    return Route(
        method="GET",
        path=f"/v1/tasks/{{id}}/{name}",
        handler=handler,
        name=f"read_{name.replace('-', '_')}",
        about=about,
        tag="tasks",
        role="viewer",
        scope="tenant",
        parameters=(TENANT, *parameters),
        answers={200: answer},
        answer_media=(JSON, NDJSON) if lines else (JSON,),
        problems=(404, 409, 503),
    )


DETAILS_ROUTES = (
    _route("runs", runs, "The runs of a task, oldest first.", list[Run]),
    _route(
        "shards",
        shards,
        "The shards of a run, in the order of its plan.",
        list[Shard],
        Parameter("run", "The run; by default the last."),
        Parameter("offset", "Skip this many shards.", Annotated[int, Meta(ge=0, le=1 << 31)]),
        Parameter("limit", f"Page size; by default {MAX_LIMIT}.", Annotated[int, Meta(ge=1, le=MAX_LIMIT)]),
        Parameter("by_state", "Running shards first, then failed and pending ones.", bool),
    ),
    _route(
        "coverage",
        coverage,
        "The ranges that are collected, missing, or collected twice.",
        Coverage,
        lines=False,
    ),
    _route("log", task_log, "Its last changes, runs and handovers, the newest first.", list[LogEntry]),
    _route("errors", errors, "Failures of its shards, and its dead letters in groups.", list[ErrorEntry]),
    _route("dead-letters", dead_letters, "Records that were set aside.", DeadLetterPage, *PAGING),
    _route("why", why, "Why it does, or does not, progress.", TaskExplanation, lines=False),
    Route(
        method="GET",
        path="/v1/tasks/{id}/export",
        handler=export,
        name="read_export",
        about="The published rows as one file.",
        tag="tasks",
        role="viewer",
        scope="tenant",
        parameters=(TENANT,),
        answers={200: str},
        answer_media=(BYTES,),
        problems=(404, 409, 503),
    ),
)


ROUTES = (*TASKS_ROUTES, *CONTROL_ROUTES, *DETAILS_ROUTES)
