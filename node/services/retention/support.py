"""Refuses an erasure, a retention rule or a task beforehand, if a sink would have to delete records and cannot."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from collect_node.plugin import Erasable
from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import ProblemItem
from node.base.problems import build_refusal, build_validation_error
from node.services.retention.rules import RULES, RetentionRule, find_retention_rule
from node.spec.problems import escape_pointer
from plugins.catalog.registry import Registry

Rules = Mapping[str, RetentionRule | None]
MAX_NAMED_TASKS = 5
"""Tasks that one refusal names."""
ERASE_REMEDY = "delete the rows there yourself"


class TaskSupport(NamedTuple):
    """Whether the records of a task can be deleted.

    `obstacle`: see `explain_unerasable`. `has_erasable_data`: another sink, its dead letters or the results of its
    comparisons can be erased.
    """

    task: str
    tenant: str
    name: str | None
    is_deleted: bool
    obstacle: str
    has_erasable_data: bool


def list_unerasable_sinks(spec: TaskSpec, registry: Registry) -> list[int]:
    """List the indexes of the sinks that cannot delete records. A plugin that this node lacks may be able to."""
    if spec.has_target_scopes:
        return [0]
    traits = map(registry.find_sink_traits, spec.sink)
    return [index for index, sink in enumerate(traits) if sink is not None and not sink.has(Erasable)]


def explain_unerasable(spec: TaskSpec, registry: Registry) -> str:
    """Name the sinks of a task that cannot delete records; "" if all can."""
    if spec.has_target_scopes:
        return "a task with [targets] can erase only a whole target, with --target"
    names = dict.fromkeys(spec.sink[index]["plugin"] for index in list_unerasable_sinks(spec, registry))
    return f"the sink {' and the sink '.join(names)} cannot delete rows" if names else ""


def refuse_futile_erasure(tasks: Sequence[TaskSupport]) -> None:
    """Raise Refused if none of the tasks has anything that can be erased.

    Otherwise the erasure does what is possible, and its report names the sinks that it has left out.
    """
    if tasks and not any(task.has_erasable_data for task in tasks):
        reasons = "; ".join(f"task {task.name or task.task}: {task.obstacle}" for task in tasks[:MAX_NAMED_TASKS])
        raise build_refusal(409, "not-erasable", f"nothing was erased: {reasons}; {ERASE_REMEDY}")


def refuse_unenforceable_rules(tasks: Sequence[TaskSupport], before: Rules, after: Rules) -> None:
    """Raise Refused if a change of the rules would expire records in a sink that cannot delete them."""
    errors = []
    for task in tasks:
        rule = find_retention_rule(after, task.tenant, task.name)
        if rule is None or not rule.records or task.is_deleted:
            continue
        is_new = rule != find_retention_rule(before, task.tenant, task.name)
        if is_new and task.obstacle:
            pointer = f"/{escape_pointer(_find_key(after, rule))}/records"
            message = f"does not work for the task {task.name or task.task}: {task.obstacle}"
            # A rule for the whole tenant can stay if the task gets a rule of its own.
            remedy = _explain_exemption(task.tenant, task.name) if rule is after.get(task.tenant) else ""
            errors.append(ProblemItem(pointer=pointer, message=message, remedy=remedy or "leave out records and field"))
    if errors:
        raise build_validation_error(errors[:MAX_NAMED_TASKS], "the change")


def refuse_unenforceable_task(tenant: str, spec: TaskSpec, rules: Rules, registry: Registry) -> None:
    """Raise Refused if a rule expires the records of a new or edited task, and a sink cannot delete them."""
    rule = find_retention_rule(rules, tenant, spec.name)
    if rule is not None and rule.records and (obstacle := explain_unerasable(spec, registry)):
        message = f"the rule {_find_key(rules, rule)} expires rows, but {obstacle}"
        remedy = (
            _explain_exemption(tenant, spec.name) or "give the task a name, and a rule of its own without `records`"
        )
        error = ProblemItem(pointer="/sink", message=message, remedy=f"choose another sink, or {remedy}")
        raise build_validation_error([error])


def _find_key(rules: Rules, rule: RetentionRule) -> str:
    return next(RULES.prefix + name for name, other in rules.items() if other is rule)


def _explain_exemption(tenant: str, name: str | None) -> str:
    """Say how a task gets a rule that keeps its records; "" if it has no name, and so cannot have a rule."""
    return f"exempt the task with `collect config set {RULES.prefix}{tenant}:{name} '{{}}'`" if name else ""
