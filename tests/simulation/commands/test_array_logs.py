"""The cost of reading an array's output."""

from scheduler import components
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.api_requests import record_requests
from tests.simulation.commands.shell import with_shell


@with_shell
def test_each_started_task_takes_one_request_and_no_explanation(shell, monkeypatch):
    shell.start_cluster([HostSpec()])
    job = shell.submit("--array", "1-30", "--hold", "--", "write", "hello")
    shell.ok("job", "hold", f"{job}.13-30")
    shell.ok("job", "release", f"{job}.1-12")
    shell.advance(60)
    requests = record_requests(monkeypatch)
    explained = []
    explain = components.explain
    monkeypatch.setattr(components, "explain", lambda *given, **named: explained.append(1) or explain(*given, **named))

    assert shell.ok("logs", job).out.split() == [word for task in range(1, 13) for word in (f"[{task}]", "hello")]
    assert requests.count(f"GET /v1/jobs/{job}/logs") == 12
    assert len(explained) <= 1
    explained.clear()
    assert shell.client().job(job).logs(3).strip() == "hello"
    assert not explained
