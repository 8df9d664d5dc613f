"""Calls between nodes: answers, refusals, silence, and answers from the wrong node."""

import asyncio
from typing import Any

import pytest

from collect_node.schema.cluster import Lock
from gossip.identity import NodeId
from node.base.calls import Call, find_handlers, handles
from node.base.problems import Refused, build_refusal
from node.core.protocol import messages
from node.core.protocol.messages import RpcResponse
from node.runtime.calls import NoAnswer, Rpc
from tests.node.wire import FakeRpcNetwork
from tests.support.waiting import HANG_TIMEOUT

A, B, C = NodeId("a" * 16), NodeId("b" * 16), NodeId("c" * 16)


class Double(Call[int], name="double"):
    n: int


class Refusing(Call[None], name="refusing"):
    pass


class Failing(Call[None], name="failing"):
    pass


class UnheardOf(Call[None], name="unheard-of"):
    pass


Shapes = dict[int, tuple[bytes, Lock]]


class Echo(Call[Shapes], name="echo"):
    shapes: Shapes
    added_later: bool = False


class Handlers:
    @handles
    async def double(self, call: Double) -> int:
        return call.n * 2

    @handles
    async def fail(self, call: Refusing | Failing) -> None:
        raise (
            build_refusal(503, "busy", "not now", retry_after=7.0) if isinstance(call, Refusing) else ZeroDivisionError
        )

    @handles
    async def echo(self, call: Echo) -> Shapes:
        return call.shapes


HANDLERS = find_handlers(Handlers())


def make_caller(wire: FakeRpcNetwork | None = None) -> Rpc:
    """Node A; node B answers."""
    wire = wire or FakeRpcNetwork()
    wire.add_node(B, HANDLERS)
    return wire.add_node(A, HANDLERS)


@pytest.mark.parametrize("node", [A, B], ids=["itself", "another node"])
async def test_an_answer_comes_back(node: NodeId) -> None:
    assert await make_caller().call_node(node, Double(21), timeout=HANG_TIMEOUT) == 42


async def test_a_cancellation_is_not_lost_when_the_answer_arrives_at_the_same_moment() -> None:
    requests: asyncio.Queue[messages.RpcRequest] = asyncio.Queue()

    def note_request(_to: NodeId, message: messages.RpcRequest | RpcResponse) -> bool:
        assert isinstance(message, messages.RpcRequest)
        requests.put_nowait(message)
        return True

    caller = Rpc(A, note_request)
    call = asyncio.create_task(caller.call_node(B, Double(21), timeout=HANG_TIMEOUT))
    request = await requests.get()

    caller.handle_message(B, RpcResponse(request.id, ok=True, value=42))
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call


async def test_the_caller_gets_the_refusal_of_the_other_node() -> None:
    with pytest.raises(Refused) as caught:
        await make_caller().call_node(B, Refusing(), timeout=HANG_TIMEOUT)
    assert (caught.value.problem.status, caught.value.retry_after) == (503, 7.0)


@pytest.mark.parametrize(
    ("node", "call", "status"), [(B, Failing(), 500), (B, UnheardOf(), 501), (A, UnheardOf(), 501)]
)
async def test_a_failure_of_the_other_node_is_a_refusal(node: NodeId, call: Call[None], status: int) -> None:
    with pytest.raises(Refused) as caught:
        await make_caller().call_node(node, call, timeout=HANG_TIMEOUT)
    assert caught.value.problem.status == status
    assert "Traceback" not in caught.value.problem.detail


async def test_a_silent_node_and_an_unreachable_node_give_no_answer() -> None:
    wire = FakeRpcNetwork()
    wire.silent = {B}
    with pytest.raises(NoAnswer, match="did not answer"):
        await make_caller(wire).call_node(B, Double(1), timeout=0.01)
    with pytest.raises(NoAnswer, match="cannot be reached"):
        await make_caller().call_node(C, Double(1), timeout=HANG_TIMEOUT)


async def test_a_call_that_arrives_during_the_start_is_answered_after_it() -> None:
    """A node receives messages before its services are made. It answered that it did not know the operation."""
    wire = FakeRpcNetwork()
    starting = wire.nodes[B] = Rpc(B, wire.make_sender(B))
    answer = asyncio.create_task(wire.add_node(A, {}).call_node(B, Double(2), timeout=HANG_TIMEOUT))
    await asyncio.sleep(0.01)
    starting.register_operations(HANDLERS)
    assert await answer == 4


async def test_call_all_gives_none_for_nodes_that_do_not_answer() -> None:
    answers = await make_caller().call_all([C, B, A], Double(4))
    assert answers == {A: 8, B: 8, C: None}


async def test_an_answer_from_another_node_is_ignored() -> None:
    def answer_as_c(_to: NodeId, message: messages.RpcRequest | RpcResponse) -> bool:
        rpc.handle_message(C, RpcResponse(message.id, True, "forged"))
        return True

    rpc = Rpc(A, answer_as_c)
    with pytest.raises(NoAnswer):
        await rpc.call_node(B, Double(1), timeout=0.01)


async def test_types_survive_the_wire_and_a_local_call_is_not_copied() -> None:
    shapes = {7: (b"\xff", Lock(name="a", tenant="b", held=False))}
    assert await make_caller().call_node(B, Echo(shapes), timeout=HANG_TIMEOUT) == shapes
    assert await make_caller().call_node(A, Echo(shapes), timeout=HANG_TIMEOUT) is shapes


async def answer_to(name: str, arguments: dict[str, Any]) -> RpcResponse:
    """Send plain values, as a node of another version does."""
    answers: asyncio.Queue[RpcResponse] = asyncio.Queue()

    def send(_to: NodeId, message: messages.RpcRequest | RpcResponse) -> bool:
        answers.put_nowait(messages.decode_message(messages.encode_message(message)))
        return True

    rpc = Rpc(B, send)
    rpc.register_operations(HANDLERS)
    rpc.handle_message(A, messages.RpcRequest(1, name, arguments))
    return await answers.get()


async def test_unknown_keys_are_ignored_and_missing_ones_have_defaults() -> None:
    assert await answer_to("echo", {"shapes": {}, "from_a_later_version": 1}) == RpcResponse(1, True, {})


@pytest.mark.parametrize("arguments", [{}, {"n": "two"}])
async def test_a_malformed_call_is_refused(arguments: dict[str, Any]) -> None:
    answer = await answer_to("double", arguments)
    assert (answer.ok, answer.value["problem"]["status"]) == (False, 400)


async def test_defaults_are_sent_and_a_malformed_answer_is_no_answer() -> None:
    def answer_wrongly(_to: NodeId, message: messages.RpcRequest | RpcResponse) -> bool:
        sent = messages.decode_message(messages.encode_message(message))
        assert sent == messages.RpcRequest(1, "echo", {"shapes": {}, "added_later": False})
        rpc.handle_message(B, RpcResponse(message.id, True, "not a map"))
        return True

    rpc = Rpc(A, answer_wrongly)
    with pytest.raises(NoAnswer, match="malformed"):
        await rpc.call_node(B, Echo({}), timeout=HANG_TIMEOUT)


def test_a_handler_must_return_the_answer_of_its_call() -> None:
    async def double(_self: object, call: Double) -> str:
        return str(call.n)

    with pytest.raises(TypeError, match="must return"):
        handles(double)
