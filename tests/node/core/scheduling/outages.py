"""Nodes whose jobs succeed or fail as a test decides, for tests of outages of sources and sinks."""

import json
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

from collect_node._plugin.faults import Fault
from node.core.protocol.jobs import Job
from tests.node.core.harness import CoreHarness, deliver_messages, make_member, make_node_info, make_spec

PLACES = 8
Answer = dict[str, Any] | None
"""The fields of a failed report, or None for a success."""


def fail_with(code: str, side: str = "source", *, is_local: bool = False, **fields: Any) -> Answer:
    fault = Fault(code=code, side=side, may_be_local=is_local)
    return {"code": code, "error": f"{side}: {code}", "fault": fault, **fields}


REFUSED = fail_with("connection", is_local=True)
BAD_LOGIN = fail_with("http-401", retryable=False)
SINK_DOWN = fail_with("unreachable", "sink", is_local=True)


class Request(NamedTuple):
    at: float
    node: str
    tenant: str
    host: str
    number: int
    secret: str
    attempt: int


class World:
    """Nodes whose jobs end within one step, as `answer` says."""

    def __init__(self, names: str = "a") -> None:
        self.nodes = [CoreHarness(name, concurrency=PLACES) for name in names]
        self.first = self.nodes[0]
        self.answer: Callable[[Request], Answer] = lambda _: None
        self.requests: list[Request] = []
        for node in self.nodes:
            node.set_members(*map(make_member, names))
        self.run(3)
        self._share_secrets()

    def _share_secrets(self) -> None:
        for node in self.nodes:
            for other in self.nodes:
                info = make_node_info(other.name)
                info.secrets.extend(["KEY", "OTHER"])
                node.core.scheduler.node_info[make_member(other.name).id] = info

    def restart_first_node(self) -> None:
        worked = self.first.core.steward.outages.history.worked  # a real node keeps them in a file
        self.nodes[0] = self.first = self.first.restart()
        self.first.set_members()
        for key, success in worked.items():
            self.first.core.steward.outages.history.learn_success(key, success.at_ms)
        self._share_secrets()

    def submit(
        self, count: int, *hosts: str, secret: str = "KEY", batch: str = "b", tenant: str = "t", **fields: Any
    ) -> list[str]:
        hosts = hosts or ("shop",)
        urls = (f"http://{hosts[number % len(hosts)]}/{number}" for number in range(count))
        specs = [make_spec(source={"plugin": "solo", "url": url, "key": {"secret": secret}}, **fields) for url in urls]
        return self.first.submit(*specs, batch=batch, tenant=tenant)

    def run(self, seconds: float) -> list[Request]:
        """Return the requests of this time."""
        before = len(self.requests)
        for _ in range(round(seconds * 4)):
            for node in self.nodes:
                node.advance(0.25, pace=0.25)
                for job in list(node.jobs.values()):
                    self._end_job(node, job)
            deliver_messages(*self.nodes)
        return self.requests[before:]

    def _end_job(self, node: CoreHarness, job: Job) -> None:
        source = json.loads(job.spec)["source"]
        _, _, host, number = source["url"].split("/")
        request = Request(node.now, node.name, job.tenant, host, int(number), source["key"]["secret"], job.attempt)
        self.requests.append(request)
        failure = self.answer(request)
        node.end_job(job, "failed" if failure else "done", **failure or {})

    def answer_all(self, answer: Answer) -> None:
        self.answer = lambda _: answer

    def count_states(self, tasks: list[str]) -> Counter[str]:
        return Counter(self.first.get_reader(task).get_state()[0] for task in tasks)

    def begin_outage(self, answer: Answer, **fields: Any) -> list[str]:
        """Submit a batch, and let its server fail after the first successes."""
        tasks = self.submit(200, **fields)
        self.run(1)
        self.answer_all(answer)
        self.run(10)
        return tasks
