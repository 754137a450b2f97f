"""The retry rules and exactly-once submission, in virtual time against a scripted network."""

import json
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

from fofoca.api import Request
from fofoca.errors import AgentUnreachable, ApiProblem, ClientError, NoAgent, NotFound, SubmissionUnknown, WaitTimeout
from fofoca.failover import Failover, other_addresses
from fofoca.operations import Operations
from fofoca.routes import API
from fofoca.steps import Blocking, Operation, Sleep
from fofoca.transport.agents import Agents, ApiResponse, parse_address

HOSTS = {"n1": "127.0.0.1", "n2": "127.0.0.2", "n3": "127.0.0.3"}
NODES = [{"name": name, "state": "alive", "address": f"{host}:8642"} for name, host in HOSTS.items()]


@dataclass
class Network:
    """Three nodes. `fault` makes n1 fail "before" or "after" it stores the next submission."""

    now: float = 0.0
    down: set[str] = field(default_factory=set)
    fault: str = ""
    failover_at: float = float("inf")
    jobs: list[tuple[str, str]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.cluster = Failover(Agents([parse_address(HOSTS["n1"])], "token"), clock=lambda: self.now)

    def run(self, operation: Operation[Any]) -> Any:
        advance = operation.send
        value = None
        try:
            while True:
                step = advance(value)
                advance = operation.send
                try:
                    value = self._perform(step)
                except ClientError as error:
                    advance = operation.throw
                    value = error
        except StopIteration as stop:
            return stop.value

    def _perform(self, step: Any) -> Any:
        if isinstance(step, Sleep):
            self.now += step.seconds
            return None
        if isinstance(step, Blocking):
            return step.function()
        node = next(name for name, host in HOSTS.items() if host == step.address.host)
        if node in self.down:
            raise NoAgent(node, "connection refused")
        return ApiResponse(200, {}, json.dumps(self._respond(node, step.request)).encode())

    def _respond(self, node: str, request: Request) -> Any:
        url = urlsplit(request.target)
        query = dict(parse_qsl(url.query))
        if request.method == "GET":
            documents = {"/v1/version": {"node": node}, "/v1/nodes": NODES}
            if url.path not in documents:
                raise ApiProblem.of(404, {})
            return documents[url.path]
        job = (query.get("home", node), query.get("key", ""))
        if job[0] in self.down and self.now < self.failover_at:
            raise ApiProblem.of(503, {"detail": "node n1: no response"})
        fault, self.fault = self.fault, ""
        if job not in self.jobs and fault != "before":
            self.jobs.append(job)
        if fault:
            self.down.add(node)
            raise AgentUnreachable(node, "the connection was lost")
        return {"id": self.jobs.index(job)}

    def submit(self) -> Any:
        return self.run(self.cluster.submit(API.submit_job({}))).json()


@pytest.mark.parametrize("fault", ["before", "after"])
def test_submission_with_lost_response_creates_one_job_at_failover_node(fault: str) -> None:
    network = Network(fault=fault, failover_at=20)
    assert network.submit() == {"id": 0}
    assert [home for home, _ in network.jobs] == ["n1"]


def test_undecided_submission_is_never_sent_to_another_home() -> None:
    network = Network(fault="after")
    with pytest.raises(SubmissionUnknown, match="Node n1 did not confirm"):
        network.submit()
    assert len(network.jobs) == 1


def test_unsent_submission_goes_to_learned_node_at_once() -> None:
    network = Network()
    network.submit()
    network.down.add("n1")
    network.submit()
    assert ([home for home, _ in network.jobs], network.now) == (["n1", "n2"], 0)


def test_local_user_without_token_never_fails_over_to_tcp() -> None:
    socket = parse_address("unix:///api.sock")
    cluster = Failover(Agents([socket, parse_address(HOSTS["n1"])], None))
    operation = cluster.call(Request("GET", "/v1/jobs"))
    next(operation)
    operation.send(ApiResponse(200, {}, b'{"node": "n1"}'))
    assert cluster.addresses == (socket,)


def test_cluster_that_never_responded_fails_at_once() -> None:
    network = Network(down={"n1"})
    with pytest.raises(NoAgent):
        network.submit()
    assert network.now == 0


def test_rejections_and_unrepeatable_requests_are_not_retried() -> None:
    network = Network(fault="after")
    with pytest.raises(NotFound):
        network.run(network.cluster.call(Request("GET", "/v1/jobs/1")))
    with pytest.raises(AgentUnreachable):
        network.run(network.cluster.call(Request("POST", "/v1/jobs"), repeatable=False))
    assert len(network.jobs) == 1


def test_wait_respects_timeout_while_cluster_is_unreachable() -> None:
    network = Network()
    network.submit()
    network.down |= set(HOSTS)
    with pytest.raises(WaitTimeout):
        network.run(Operations(network.cluster).wait(1, 5, False))
    assert 5 <= network.now < 8


@pytest.mark.parametrize(("url", "count"), [("127.0.0.1:8642", 2), ("127.0.0.9:8642", 0), ("127.0.0.1:9000", 0)])
def test_nodes_are_not_learned_through_tunnel(url: str, count: int) -> None:
    address = parse_address(url)
    assert len(other_addresses(address, {address.host}, "n1", NODES)) == count
