"""/v1/verify: checks that the mesh still holds what was written."""

from collections.abc import AsyncIterator

from aiohttp import web

from collect_node.schema.tasks import VerifyLine
from node.api.request import Nothing, check_parameters, parameter_flag, read_table
from node.api.response import ENCODER, NDJSON, stream_answer
from node.api.route import Parameter, Route, part
from node.services.verify.verifier import Verifier


async def verify(request: web.Request) -> web.StreamResponse:
    """Streams lines of progress and findings, and finally the summary. A stream without a summary was interrupted."""
    check_parameters(request, "repair", "deep")
    await read_table(request, Nothing)
    return await stream_answer(request, _lines(request), NDJSON)


async def _lines(request: web.Request) -> AsyncIterator[bytes]:
    repair, deep = parameter_flag(request, "repair"), parameter_flag(request, "deep")
    async for line in part(request, Verifier).run(repair=repair, deep=deep):
        yield ENCODER.encode(line) + b"\n"


ROUTES = (
    Route(
        method="POST",
        path="/v1/verify",
        handler=verify,
        name="verify",
        about="Compare logs, replicas and published results of the whole mesh, and repair what it can.",
        tag="mesh",
        role="operator",
        parameters=(
            Parameter(
                "repair",
                "Repair logs from memory, archives from other replicas, and manifests from commit records.",
                bool,
            ),
            Parameter("deep", "Read every published file and compare its sha256.", bool),
        ),
        body=Nothing,
        body_required=False,
        answers={200: list[VerifyLine]},
        answer_media=(NDJSON,),
        problems=(422,),
    ),
)
