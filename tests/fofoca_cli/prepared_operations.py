"""Run the real plans of operations against a fake agent, so that tests of commands can see their requests."""

from urllib.parse import parse_qsl, unquote

import msgspec
import trio
import trio.testing

from cluster.operations import Operation
from node.base.errors import ApiProblem
from node.operations import containers, projects, volumes
from node.operations.program import perform
from node.operations.runner import Output, drive


def respond(agent, method, target, body):
    """Return the document of the finished operation, or the plan of a dry run. Raises ApiProblem for a refusal."""
    output = Output()

    async def send(_caller, request):
        response = agent.request(request.method, request.target, request.body)
        return response.json(), response.risk_warnings()

    def run(program):
        return trio.run(drive, program, send, None, output, clock=trio.testing.MockClock(autojump_threshold=0))

    plan = run(_planning(method, target, body))
    if isinstance(plan, projects.ProjectPlan):
        return plan
    rules = tuple(step.rule for step in plan.steps)
    state = Operation(id="1", owner="", kind="", subject="", targets=(), node="", created_unix_s=0, rules=rules)
    memo = {}
    while not state.is_finished:
        error = None
        try:
            run(perform(plan.steps[state.position], memo))
        except ApiProblem as failure:
            error = {"status": failure.status, **failure.document}
        state = state.after_step(error, 0)
    return {"id": state.id, "finished_unix_s": 1, "error": state.error, "lines": output.lines}


def _planning(method, target, body):
    path, _, query_text = target.partition("?")
    query = dict(parse_qsl(query_text))
    owner = query.get("owner")
    match [method, *map(unquote, path.split("/")[2:])]:
        case ["PUT", "projects", _] if "plan" in query:
            return projects.check_project(owner, msgspec.convert(body, projects.ProjectBody))
        case ["PUT", "projects", name]:
            return projects.plan_deployment(name, owner, msgspec.convert(body, projects.ProjectBody))
        case ["POST", "projects", name, action]:
            plans = {"start": projects.plan_start, "stop": projects.plan_stop, "remove": projects.plan_removal}
            return plans[action](name, owner, msgspec.convert(body, projects.Selection))
        case ["POST", "drains"]:
            return volumes.plan_drain(msgspec.convert(body, volumes.DrainBody))
        case ["PUT", "containers", name]:
            return containers.plan_creation(name, owner, body, clean="clean" in query)
        case ["POST", "containers", name, "start" | "stop" as action]:
            return containers.plan_running(name, owner, action == "start")
        case ["POST", "containers", name, action]:
            return getattr(containers, f"plan_{action}")(name, owner, *body.values())
        case ["DELETE", "containers", name]:
            flags = {"force": "force" in query, "lost": "lost" in query}
            return containers.plan_removal(name, owner, query.get("snapshot"), **flags)
    raise ApiProblem(404, {"title": "not found", "detail": f"no such thing: {path}"})
