"""Calls between nodes: answers, refusals, silence, and answers from the wrong node."""

import asyncio
from typing import Any

import pytest

from collect_node.schema.cluster import Lock
from gossip.identity import NodeId
from node.calls import Call, find_handlers, handles
from node.core.protocol import messages
from node.core.protocol.messages import Answer
from node.problems import Refused, refuse
from node.runtime.calls import NoAnswer, Rpc
from tests.node.wire import Wire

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
        raise (refuse(503, "busy", "not now", retry_after=7.0) if isinstance(call, Refusing) else ZeroDivisionError)

    @handles
    async def echo(self, call: Echo) -> Shapes:
        return call.shapes


HANDLERS = find_handlers(Handlers())


def caller(wire: Wire | None = None) -> Rpc:
    """Node A; node B answers."""
    wire = wire or Wire()
    wire.join(B, HANDLERS)
    return wire.join(A, HANDLERS)


@pytest.mark.parametrize("node", [A, B], ids=["itself", "another node"])
async def test_an_answer_comes_back(node: NodeId) -> None:
    assert await caller().call(node, Double(21), timeout=5) == 42


async def test_the_caller_gets_the_refusal_of_the_other_node() -> None:
    with pytest.raises(Refused) as caught:
        await caller().call(B, Refusing(), timeout=5)
    assert (caught.value.problem.status, caught.value.retry_after) == (503, 7.0)


@pytest.mark.parametrize(
    ("node", "call", "status"), [(B, Failing(), 500), (B, UnheardOf(), 501), (A, UnheardOf(), 501)]
)
async def test_a_failure_of_the_other_node_is_a_refusal(node: NodeId, call: Call[None], status: int) -> None:
    with pytest.raises(Refused) as caught:
        await caller().call(node, call, timeout=5)
    assert caught.value.problem.status == status
    assert "Traceback" not in caught.value.problem.detail


async def test_a_silent_node_and_an_unreachable_node_give_no_answer() -> None:
    wire = Wire()
    wire.silent = {B}
    with pytest.raises(NoAnswer, match="did not answer"):
        await caller(wire).call(B, Double(1), timeout=0.01)
    with pytest.raises(NoAnswer, match="cannot be reached"):
        await caller().call(C, Double(1), timeout=5)


async def test_a_call_that_arrives_during_the_start_is_answered_after_it() -> None:
    """A node receives messages before its services are made. It answered that it did not know the operation."""
    wire = Wire()
    starting = wire.nodes[B] = Rpc(B, wire.sender(B))
    answer = asyncio.create_task(wire.join(A, {}).call(B, Double(2), timeout=5))
    await asyncio.sleep(0.01)
    starting.serve(HANDLERS)
    assert await answer == 4


async def test_all_are_asked_and_those_without_an_answer_have_none() -> None:
    answers = await caller().call_all([C, B, A], Double(4))
    assert answers == {A: 8, B: 8, C: None}


async def test_an_answer_from_another_node_is_ignored() -> None:
    def answer_as_c(_to: NodeId, message: messages.Call | Answer) -> bool:
        rpc.received(C, Answer(message.id, True, "forged"))
        return True

    rpc = Rpc(A, answer_as_c)
    with pytest.raises(NoAnswer):
        await rpc.call(B, Double(1), timeout=0.01)


async def test_types_survive_the_wire_and_a_local_call_is_not_copied() -> None:
    shapes = {7: (b"\xff", Lock(name="a", tenant="b", held=False))}
    assert await caller().call(B, Echo(shapes), timeout=5) == shapes
    assert await caller().call(A, Echo(shapes), timeout=5) is shapes


async def answer_to(name: str, arguments: dict[str, Any]) -> Answer:
    """Send plain values, as a node of another version does."""
    answers: asyncio.Queue[Answer] = asyncio.Queue()

    def send(_to: NodeId, message: messages.Call | Answer) -> bool:
        answers.put_nowait(messages.decode(messages.encode(message)))
        return True

    rpc = Rpc(B, send)
    rpc.serve(HANDLERS)
    rpc.received(A, messages.Call(1, name, arguments))
    return await answers.get()


async def test_unknown_keys_are_ignored_and_missing_ones_have_defaults() -> None:
    assert await answer_to("echo", {"shapes": {}, "from_a_later_version": 1}) == Answer(1, True, {})


@pytest.mark.parametrize("arguments", [{}, {"n": "two"}])
async def test_a_malformed_call_is_refused(arguments: dict[str, Any]) -> None:
    answer = await answer_to("double", arguments)
    assert (answer.ok, answer.value["problem"]["status"]) == (False, 400)


async def test_defaults_are_sent_and_a_malformed_answer_is_no_answer() -> None:
    def answer_wrongly(_to: NodeId, message: messages.Call | Answer) -> bool:
        sent = messages.decode(messages.encode(message))
        assert sent == messages.Call(1, "echo", {"shapes": {}, "added_later": False})
        rpc.received(B, Answer(message.id, True, "not a map"))
        return True

    rpc = Rpc(A, answer_wrongly)
    with pytest.raises(NoAnswer, match="malformed"):
        await rpc.call(B, Echo({}), timeout=5)


def test_a_handler_must_return_the_answer_of_its_call() -> None:
    async def double(_self: object, call: Double) -> str:
        return str(call.n)

    with pytest.raises(TypeError, match="must return"):
        handles(double)
