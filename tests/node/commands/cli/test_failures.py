"""Problems as text."""

from collect_node.schema.tasks import Problem, ProblemItem
from node.base.problems import build_parameter_error, build_validation_error
from node.commands.terminal.failures import format_problem, sanitize_text


def test_a_problem_lists_every_error_with_value_allowed_and_remedy() -> None:
    problem = Problem(
        type="about:blank",
        title="Invalid request",
        status=422,
        detail="the task has 2 errors",
        request_id="r-1",
        errors=[
            ProblemItem(
                pointer="/mode",
                message="unknown mode",
                value="ful",
                allowed=["full", "range"],
                remedy="write full",
            ),
            ProblemItem(pointer="/source", message="is missing"),
        ],
    )
    assert format_problem(problem).splitlines() == [
        "Invalid request: the task has 2 errors",
        '  /mode = "ful": unknown mode',
        "      allowed: full, range",
        "      remedy: write full",
        "  /source: is missing",
        "  request r-1",
    ]


def test_a_single_error_is_printed_once() -> None:
    task = build_validation_error([ProblemItem(pointer="/mode", message="unknown mode", allowed=[])]).problem
    assert format_problem(task).splitlines() == [
        "Invalid request: the task has one error",
        "  /mode: unknown mode",
    ]
    parameter = build_parameter_error("limit", "must be a number", value="x").problem
    assert format_problem(parameter).splitlines() == ["Invalid parameter", '  / = "x": limit: must be a number']


def test_a_partly_applied_request_is_reported() -> None:
    problem = Problem(type="t", title="Busy", status=503, detail="Busy", state_changed=True)
    assert format_problem(problem) == "Busy\n  part of the request was carried out"


def test_terminal_control_characters_are_replaced() -> None:
    assert sanitize_text("a\x1b[2Jb\rc") == "a·[2Jb·c"
