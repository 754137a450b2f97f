"""Send and record API requests in tests of simulated commands."""

from node.api.framework.routes import Route
from node.containers.runtime.steps import JobStep, TaskSteps
from tests.simulation.cluster import IMAGE

SMALL = {"argv": ["sleep", "900"], "image": IMAGE, "cpu_milli": 10, "memory_bytes": 16 << 20}
HELD = {**SMALL, "queueing": {"hold": True}}
STEP_READER = "node.containers.allocations.task_logs.log_reading.LogReader._steps"


def record_requests(monkeypatch):
    """Return a list that receives the method and path of each request of a client."""
    requests = []
    handle = Route.handle

    def record(route, context, handler):
        if not context.forwarded:
            requests.append(f"{context.request.method} {context.request.scope['path']}")
        return handle(route, context, handler)

    monkeypatch.setattr(Route, "handle", record)
    return requests


def request(shell, method, path, body=None, node="n1", user="ana"):
    response = shell.call(shell.cluster.request, node, method, f"/v1/{path}", user=user, json=body)
    assert response.is_success, response.text
    return response.json()


def submit(shell, *jobs, **options):
    return request(shell, "POST", "jobs", list(jobs), **options)["ids"]


def listed(shell, command="squeue -h -o %i"):
    return sorted(map(int, shell.output(command).split()))


def record_failed_step(monkeypatch, step_id):
    """Give every task one step, because simulated containers do not run `srun`."""
    steps = TaskSteps((JobStep(step_id, "solver", 1, (0,), 7, 1.0, 2.0),))
    monkeypatch.setattr(STEP_READER, lambda *_: steps)
