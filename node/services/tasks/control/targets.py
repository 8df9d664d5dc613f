"""Refuses the actions that do not go together with targets."""

from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import explain_reload
from node.base.calls import Call
from node.base.problems import build_refusal
from node.services.tasks.control.options import ControlOptions

_REFRESH = "`collect run TASK --target ID --full-refresh`"


class CheckTargets(Call[None], name="check-targets"):
    """Within a node: raise Refused if the list of a task is known to lack one of these ids."""

    task: str
    targets: list[str]


def check_target_action(spec: TaskSpec, action: str, options: ControlOptions) -> None:
    """Raise Refused if the action names targets and cannot, or if a task with targets cannot do it."""
    if spec.targets is None:
        if options.targets:
            raise build_refusal(409, "no-targets", "the task has no [targets]; leave out --target")
        return
    if spec.has_one_result:
        if options.targets:
            remedy = "`collect task retry TASK --dead-letters` reads the failed ones again"
            raise build_refusal(409, "targets", f"the targets of one result cannot run one by one; {remedy}")
        return

    if options.streams:
        raise build_refusal(409, "targets", f"targets have no --stream; use {_REFRESH}")
    if action == "state" and options.cursor is not None:
        raise build_refusal(409, "no-state", f"each target has its own cursor; {_REFRESH} makes one start over")
    selects_letters = options.letters or options.codes or options.ids or options.dead_letters
    if action == "retry" and selects_letters:
        remedy = explain_reload("TASK", has_targets=True)
        detail = (
            "to read the failed targets again, use `collect task retry TASK` without --dead-letters. "
            f"Their rejected rows cannot be replayed; {remedy}"
        )
        raise build_refusal(409, "targets", detail)
