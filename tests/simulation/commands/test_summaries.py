"""On a terminal, `job show` and `node show` begin with real usage and stay short. Pipes get every row."""

import re

from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell
from tests.waiting import eventually


@with_shell
def test_many_tasks_are_summarized(shell, monkeypatch):
    shell.start_cluster([HostSpec(cpus=7), HostSpec(cpus=2)])
    ana = shell.with_token("ana")
    job = ana.submit("--image", IMAGE, "--array", "1-5000%32", "--cpu", "250m", "--memory", "64M", "serve")
    eventually("the tasks run", lambda: len(shell.running(job)) == 32)
    shell.advance(5)
    shell.finish(job)
    shell.advance(30)
    piped = ana.ok("job", "show", job)
    assert len(piped.out.splitlines()) > 1000
    assert piped.out.splitlines()[1].split()[0] == "TASK"
    assert shell.call(shell.cluster.request, "n2", "GET", f"/v1/jobs/{job}/summary", user="eve").status_code == 404

    monkeypatch.setattr("fofoca_cli.output.terminal_columns", lambda *_: 100)
    lines = ana.at("n2").output(f"fofoca job show {job}").splitlines()
    assert lines[1] == "5,000 tasks: 4,936 pending, 32 running, 32 succeeded"
    assert re.match(r"running on 2 nodes, mean use of 32 tasks: [1-9]\S* CPU, \S+ memory", lines[2])
    assert lines[3].startswith("finished, mean use of 32 tasks")
    assert piped.err.splitlines()[0] == lines[1]
    assert len(lines) < 30

    count = sum(run.host == "n1" for run in shell.running(job))
    text = shell.output("fofoca node show n1")
    assert f"\ntasks: {count}, using " in text
    assert text.splitlines()[-1].split()[:2] == [str(job), str(count)]
    assert shell.output("fofoca node show n1 --wide").count(f"{job}.") == count
