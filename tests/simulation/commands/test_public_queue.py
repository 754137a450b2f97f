"""With `public_queue`, users see who holds nodes and GPUs, and nothing else about each other's jobs."""

import json

from tests.simulation.cluster import IMAGE
from tests.simulation.commands.shell import with_shell
from tests.simulation.commands.test_row_resources import GPU_HOST, HOST, sweep


@with_shell
def test_colleague_sees_who_holds_gpus_but_nothing_private_and_changes_nothing(shell):
    shell.start_cluster([HOST, GPU_HOST])
    ana = shell.with_token("ana")
    ben = shell.at("n2").with_token("ben")
    options = ("--gpus", "{gpus}", "--time", "1h", "--name", "hush", "--env", "A=hush", "--job-label", "a=hush")
    job = sweep(ana, "gpus,word 1,hush 1,hush 2,hush", *options, "--", "hush", "{word}")
    own = int(ben.ok("submit", "--image", IMAGE, "--hold", "--", "mine").out)
    shell.advance(10)
    assert ben.output("squeue -h -o %i").split() == [str(own)]
    assert "public_queue=true" in ben("node", "who").err

    shell.ok("settings", "set", "policy/default", "public_queue=true")
    shell.advance(10)
    assert sorted(ben.output("squeue -rh -o '%u %j %t %N %l'").splitlines()) == [
        "ana private PD  1:00:00",
        "ana private R n2 1:00:00",
        "ana private R n2 1:00:00",
        "ben mine PD  UNLIMITED",
    ]
    assert ben.output(f"squeue -h -j {job}_1 -o %u") == "ana"
    assert ben.output("squeue -h -u ben -o %u") == "ben"
    assert ben.output("squeue -h --me -o %u") == "ben"
    (holding,) = json.loads(ben.ok("node", "who", "--json").out)
    assert (holding["node"], holding["user"], holding["job"], holding["gpus"]) == ("n2", "ana", job, 2)
    assert abs(holding["until_unix_s"] - shell.running(job)[0].started_unix_s - 3600) < 5
    assert "ana" in ben.ok("node", "who", "n2").out

    shown = [json.dumps(ben.api().list_holders().json()), ben.output("squeue --json"), ben.output("squeue -o %all")]
    assert not [text for text in shown if "hush" in text or "ana" not in text]
    assert not ben.output("squeue -h -n hush")
    assert not ben.api().list_jobs(owner="ana").json()
    assert not ben.api().search_jobs(text="hush").json()["jobs"]
    for command in ("show", "logs", "results", "explain", "download", "cancel", "hold", "requeue", "rerun"):
        refused = ben("job", command, job)
        assert (refused.code != 0, "hush" in refused.out + refused.err) == (True, False), command
    ben.run(f"scancel {job}")
    ben.run("scancel -u ana")
    shell.advance(10)
    assert len(shell.running(job)) == 2


@with_shell
def test_squeue_forgets_a_job_five_minutes_after_its_end(shell):
    shell.start_cluster([HOST])
    job = int(shell.ok("submit", "--image", IMAGE, "--", "exit", "0").out)
    shell.ok("job", "wait", job)
    assert shell.run(f"squeue -j {job}").code == 0
    shell.advance(310)
    assert "Invalid job id specified" in shell.run(f"squeue -j {job}").err
