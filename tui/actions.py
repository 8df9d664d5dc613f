"""Sends the commands that the user has confirmed, and puts their results into words."""

from typing import NamedTuple, assert_never

from collect_node import AsyncClient, ProblemError, Unconfirmed, Unreachable
from collect_node.plurals import format_count
from tui.model.rows import describe_tasks
from tui.model.snapshot import Snapshot
from tui.model.tables import SILENCE
from tui.model.ui import BulkCommand, Command, ControlCommand, RowCommand


class Outcome(NamedTuple):
    """The message for the user, and the part of the command that waits because it would destroy data."""

    message: str
    waiting: Command | None = None


async def send_command(client: AsyncClient, command: Command, snapshot: Snapshot) -> Outcome:
    """Carry out a command. A refusal becomes the message."""
    try:
        match command:
            case ControlCommand():
                return await _control_tasks(client, command, snapshot)
            case BulkCommand():
                return await _control_in_bulk(client, command)
            case RowCommand():
                return Outcome(await _act_on_row(client, command))
            case _:
                assert_never(command)
    except Unconfirmed as error:
        return Outcome(error.problem.detail, command._replace(losses=error.problem.detail))
    except (ProblemError, Unreachable) as error:
        return Outcome(str(error))


async def _control_tasks(client: AsyncClient, command: ControlCommand, snapshot: Snapshot) -> Outcome:
    done = []
    refused = []
    losses: dict[str, str] = {}
    for ref in command.refs:
        try:
            done.append(await _control_task(client, command, ref))
        except Unconfirmed as error:
            losses[ref] = error.problem.detail
            refused.append(error.problem.detail)
        except ProblemError as error:
            refused.append(f"{describe_tasks(snapshot, (ref,))}: {error}")
        except Unreachable as error:
            refused.append(str(error))
            break

    message = (done or refused)[0]
    if len(command.refs) > 1:
        count = f"{command.action}: {len(done):,} of {format_count(len(command.refs), 'task')}"
        message = "; ".join([count, *refused[:1]])
    return Outcome(message, command._replace(refs=tuple(losses), losses="\n".join(losses.values())) if losses else None)


async def _control_task(client: AsyncClient, command: ControlCommand, ref: str) -> str:
    action = command.action
    key, _, text = action.partition("=")
    if text:
        value = _parse_value(text)
        task = await client.update_task(ref, {"limits": {key: value}} if key == "rate" else {key: value})
        return f"{task.name or task.id}: {action}"

    task = await client.control_task(ref, action, site=command.site, yes=bool(command.losses))
    if command.site:
        return f"{task.name}: {action} requested at {command.site}"
    state = {"delete": "deleted", "cancel-run": "cancelling the run"}.get(action, task.state)
    return "; ".join([f"{task.name or task.id}: {state}", *task.warnings])


def _parse_value(text: str) -> int | str | None:
    if text == "none":
        return None
    return int(text) if text.isdecimal() else text


async def _control_in_bulk(client: AsyncClient, command: BulkCommand) -> Outcome:
    tenant, batch = command.batch or (None, None)
    warnings: list[str] = []
    count = await client.control_tasks(
        command.action,
        tenant=tenant,
        batch=batch,
        error=command.cause,
        yes=bool(command.losses),
        on_warning=warnings.append,
    )
    subject = f"{command.action} {batch}" if batch else command.action
    return Outcome("; ".join([f"{subject}: {format_count(count, 'task')}", *warnings]))


async def _act_on_row(client: AsyncClient, command: RowCommand) -> str:
    match command.action:
        case "acknowledge":
            await client.acknowledge_alert(command.ref)
            return "the alert is acknowledged, and is not repeated"
        case "silence":
            await client.create_silence(SILENCE, alert=command.ref)
            return f"the alert is muted for {SILENCE}"
        case "dismiss":
            await client.dismiss_conflict(command.ref)
            return "the conflict is dismissed"
        case "limit":
            return "; ".join([f"{command.ref}: {command.value}", *await _change_limit(client, command)])
        case _:
            assert_never(command.action)


async def _change_limit(client: AsyncClient, command: RowCommand) -> list[str]:
    """Change the setting behind a limit, and return the warnings of the mesh."""
    family, _, name = command.ref.partition(".")
    value: object = _parse_value(command.value)
    if family == "tenants":
        return (await client.update_tenant(name, {"running": value})).warnings
    if family == "concurrency" and value is not None:  # the other fields of that setting stay
        value = {**((await client.get_setting(command.ref)).value or {}), "max": value}
    return (await client.change_settings({command.ref: value})).warnings
