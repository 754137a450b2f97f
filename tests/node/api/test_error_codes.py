"""Error codes reach clients and other nodes, and a write with an unknown outcome is not repeated blindly."""

import json

import pytest

import fofoca
from cluster import KeyRing
from fofoca.api import Request
from fofoca.failover import Failover
from fofoca.steps import Send
from fofoca.transport.agents import Agents, ApiResponse, parse_address, problem_of
from fofoca_cli import error_handling
from fofoca_cli.slurm.commands import program
from fofoca_cli.slurm.options.submission_messages import rejection_for
from node.api.framework import problems
from node.base.errors import (
    Busy,
    Conflict,
    ExpiredToken,
    OutcomeUnknown,
    PeerRefused,
    PeerUnreachable,
    is_outcome_unknown,
)
from node.gateway.sites.calls import error_from_response, error_response
from node.images.errors import ImageError
from node.peers import rpc
from scheduler.model.errors import JobBusy, OwnerOverloaded
from tests.node.peers.raw import raw


def as_seen_by_client(error):
    response = problems.from_error(error)
    return problem_of(response.status_code, bytes(response.body))


@pytest.mark.parametrize(
    ("error", "kind", "code"),
    [
        (Conflict("No."), "not-possible", "not-possible"),
        (Conflict("No.", code="volume-in-use"), "not-possible", "volume-in-use"),
        (ExpiredToken("No."), "bad-token", "expired-token"),
        (JobBusy("No."), "not-possible", "job-busy"),
        (error_from_response(error_response(OwnerOverloaded("No."))), "busy", "user-limit"),
        (ImageError("No."), "bad-image", "bad-image"),
        (PeerRefused("n2", "No.", "disk-full"), "node-refused", "disk-full"),
        (OutcomeUnknown("No."), "outcome-unknown", "outcome-unknown"),
    ],
)
def test_api_returns_the_released_type_and_the_specific_code(error, kind, code):
    problem = as_seen_by_client(error)
    assert (problem.type, problem.code) == (problems.TYPE_PREFIX + kind, code)


def test_code_of_a_previous_release_is_the_end_of_its_type():
    assert problem_of(404, b'{"type": "urn:fofoca:problem:unknown-job"}').code == "unknown-job"


async def test_code_survives_a_call_between_nodes():
    errors = {b"conflict": Conflict("No.", code="volume-in-use"), b"unknown": OutcomeUnknown("Perhaps.")}

    async def fail(_sender, payload):
        raise errors[payload]

    class Wire:
        async def post(self, _address, body, *_):
            return await callee.handle(body)

    callee = rpc.Peers("n2", rpc.body_cipher("n2", KeyRing(bytes(32))))
    caller = rpc.Peers("n1", rpc.body_cipher("n1", KeyRing(bytes(32))), Wire())
    caller.set_address("n2", "n2:1")
    callee.register(raw("fail"), fail)
    with pytest.raises(PeerRefused) as refused:
        await caller.call("n2", raw("fail"), b"conflict", 1)
    assert refused.value.error_code == "volume-in-use"
    with pytest.raises(PeerRefused) as refused:
        await caller.call("n2", raw("other"), b"", 1)
    assert refused.value.error_code == rpc.UNKNOWN_METHOD
    with pytest.raises(PeerUnreachable) as unknown:
        await caller.call("n2", raw("fail"), b"unknown", 1)
    assert as_seen_by_client(unknown.value).code == "outcome-unknown"


def test_unknown_outcome_does_not_invite_a_retry():
    response = problems.from_error(OutcomeUnknown("Perhaps."))
    assert response.status_code == 504
    assert "retry-after" not in response.headers
    assert not isinstance(as_seen_by_client(OutcomeUnknown("Perhaps.")), fofoca.Unavailable)


@pytest.mark.parametrize(("repeatable", "sent"), [(False, 1), (True, 2)])
def test_client_repeats_only_an_idempotent_request_after_an_unknown_outcome(repeatable, sent):
    cluster = Failover(Agents([parse_address("unix:///agent.sock")], None))
    operation = cluster.call(Request("POST", "/v1/change"), repeatable=repeatable)
    changes = 0
    step = next(operation)
    with pytest.raises(StopIteration if repeatable else fofoca.OutcomeUnknown):  # noqa: PT012 (runs a generator)
        while True:
            is_change = isinstance(step, Send) and step.request.method == "POST"
            changes += is_change
            if is_change and changes == 1:
                step = operation.throw(as_seen_by_client(OutcomeUnknown("Perhaps.")))
            else:
                step = operation.send(ApiResponse(200, {}, json.dumps({"node": "n1"}).encode()))
    assert changes == sent


@pytest.mark.parametrize(
    ("first", "raised"), [(OutcomeUnknown("Perhaps."), fofoca.OutcomeUnknown), (Busy("Later."), fofoca.Conflict)]
)
def test_refused_retry_does_not_hide_an_unknown_outcome(first, raised):
    operation = Failover(Agents([parse_address("unix:///agent.sock")], None)).call(Request("PUT", "/v1/change"))
    errors = [first, Conflict("No.")]
    step = next(operation)
    with pytest.raises(raised):  # noqa: PT012 (runs a generator)
        while True:
            if isinstance(step, Send) and step.request.method == "PUT":
                step = operation.throw(as_seen_by_client(errors.pop(0)))
            else:
                step = operation.send(ApiResponse(200, {}, json.dumps({"node": "n1"}).encode()))


def test_commands_exit_with_76_after_an_unknown_outcome(monkeypatch):
    def command(_arguments):
        raise as_seen_by_client(OutcomeUnknown("Perhaps."))

    def sbatch(arguments):
        try:
            command(arguments)
        except fofoca.ApiProblem as problem:
            raise rejection_for(problem) from None

    monkeypatch.delenv("FOFOCA_DEBUG", raising=False)
    monkeypatch.setattr(program, "_command", lambda _name: sbatch)
    assert error_handling._run_reporting_errors([], command, str) == 76
    assert program._run("sbatch", []) == 76


def test_error_that_is_its_own_cause_has_a_known_outcome():
    error = Conflict("No.")
    error.__cause__ = error
    assert not is_outcome_unknown(error)


def test_internal_error_of_an_agent_has_the_exit_code_of_a_bug():
    document = json.loads(problems.from_error(ZeroDivisionError()).body)
    assert error_handling._exit_code(fofoca.ApiProblem.of(500, document)) == 70
