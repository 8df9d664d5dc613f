"""/v1/config: the settings of the whole mesh."""

from collections.abc import Mapping
from functools import partial
from typing import Annotated, Any

from aiohttp import web
from msgspec import Meta

from collect_node.schema.cluster import SettingList, SettingRevision, SettingValue
from node.api.context import CALLER, record_change
from node.api.request import check_parameters, if_match, parameter_flag, read_table
from node.api.response import json_answer
from node.api.route import IF_MATCH, Parameter, Route, part
from node.runtime.settings import MeshSettings
from node.services.settings.members import SettingMembers
from node.services.settings.view import SettingsView
from node.spec.model import Section

Lasts = Annotated[
    float,
    Meta(
        ge=1, le=365 * 86_400, description='Undo the change after this time: seconds, or text such as "10m".'
    ),
]


class SettingBody(Section):
    """The new value of one key."""

    value: Any
    expires: Lasts | None = None


class SettingsBody(Section):
    """`changes`: key -> new value. Null unsets a key."""

    changes: dict[str, Any]
    expires: Lasts | None = None


class RollbackBody(Section):
    """The revision whose values to restore. 0 means the defaults."""

    revision: Annotated[int, Meta(ge=0)]


def _view(request: web.Request) -> SettingsView:
    return SettingsView(part(request, SettingMembers).host, admin=request[CALLER].role == "admin")


def _answer(request: web.Request, value: Any) -> web.Response:
    return json_answer(value, headers={"ETag": f'"{part(request, MeshSettings).revision}"'})


async def listing(request: web.Request) -> web.Response:
    check_parameters(request)
    nodes = await part(request, SettingMembers).revisions()
    values = _view(request).values()
    return _answer(
        request, SettingList(revision=part(request, MeshSettings).revision, settings=values, nodes=nodes)
    )


async def read(request: web.Request) -> web.Response:
    check_parameters(request)
    return _answer(request, _view(request).value(request.match_info["key"]))


async def history(request: web.Request) -> web.Response:
    check_parameters(request, "key")
    return _answer(request, _view(request).history(request.query.get("key")))


async def put(request: web.Request) -> web.Response:
    check_parameters(request, "plan")
    body, _ = await read_table(request, SettingBody)
    known = _view(request).value(request.match_info["key"])
    return await _change(request, {known.key: body.value}, body.expires)


async def unset(request: web.Request) -> web.Response:
    check_parameters(request, "plan")
    return await _change(request, {_view(request).value(request.match_info["key"]).key: None})


async def patch(request: web.Request) -> web.Response:
    check_parameters(request, "plan")
    body, _ = await read_table(request, SettingsBody)
    return await _change(request, body.changes, body.expires)


async def rollback(request: web.Request) -> web.Response:
    """A rollback is a new revision. It does not restore temporary changes."""
    check_parameters(request, "plan")
    body, _ = await read_table(request, RollbackBody)
    return await _change(request, part(request, MeshSettings).back_to(body.revision))


async def _change(
    request: web.Request, changes: Mapping[str, Any], lasts: float | None = None
) -> web.Response:
    settings, who, expected = part(request, MeshSettings), request[CALLER].name, if_match(request)
    revision = settings.plan(changes, who=who, lasts=lasts, if_revision=expected)
    await part(request, SettingMembers).check(changes)
    if not parameter_flag(request, "plan"):
        revision = await settings.update(changes, who=who, lasts=lasts, if_revision=expected)
        made = SettingsView(part(request, SettingMembers).host, admin=False).revision(revision).changes
        record_change(
            request, {each.key: each.before for each in made}, {each.key: each.after for each in made}
        )
    return _answer(request, _view(request).revision(revision))


_reading = partial(Route, method="GET", tag="settings", role="viewer")
_changing = partial(
    Route,
    tag="settings",
    role="admin",
    parameters=(Parameter("plan", "Say what would change, and change nothing.", bool), IF_MATCH),
    answers={200: SettingRevision},
    problems=(404, 412, 422, 503),
)

ROUTES = (
    _reading(
        path="/v1/config",
        handler=listing,
        name="list_settings",
        about="All settings, and the revision that each node applies.",
        answers={200: SettingList},
    ),
    _reading(
        path="/v1/config/history",
        handler=history,
        name="list_setting_revisions",
        about="The last 100 revisions of the settings, the newest first.",
        parameters=(Parameter("key", "Only revisions that changed this key."),),
        answers={200: list[SettingRevision]},
    ),
    _reading(
        path="/v1/config/{key}",
        handler=read,
        name="read_setting",
        about="One setting.",
        answers={200: SettingValue},
        problems=(404,),
    ),
    _changing(
        method="PUT",
        path="/v1/config/{key}",
        handler=put,
        name="set_setting",
        about="Change a setting on all nodes.",
        body=SettingBody,
    ),
    _changing(
        method="DELETE",
        path="/v1/config/{key}",
        handler=unset,
        name="unset_setting",
        about="Reset a setting to its default.",
    ),
    _changing(
        method="PATCH",
        path="/v1/config",
        handler=patch,
        name="change_settings",
        about="Change several settings: all of them, or none.",
        body=SettingsBody,
        problems=(412, 422, 503),
    ),
    _changing(
        method="POST",
        path="/v1/config/rollback",
        handler=rollback,
        name="roll_back_settings",
        about="Go back to the values of an earlier revision.",
        body=RollbackBody,
    ),
)
