"""Rows of a sweep that set their own memory, CPU, GPUs and time, and `--max-failures`."""

import json

import pytest

from fofoca.errors import InvalidArgument
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell
from tests.simulation.commands.test_memory_retries import kill, sizes

WHOLE_HOST = {"reserve_cpu_milli": 0, "reserve_memory_bytes": 0}
HOST = HostSpec(config={"resources": WHOLE_HOST})
GPU_HOST = HostSpec(config={"resources": WHOLE_HOST | {"extra": {"gpu": "2"}}})


def submit(shell, table, *words):
    path = shell.home / "table.csv"
    path.write_text(table.replace(" ", "\n"))
    return shell("submit", "--image", IMAGE, "--each-row", path, *words)


def sweep(shell, table, *words):
    result = submit(shell, table, *words)
    assert result.code == 0, result.err
    return int(result.out)


def starts(shell, job):
    return {run.allocation.id.index: run.started_unix_s for run in shell.cluster.runs() if run.job == job}


@with_shell
def test_each_row_is_placed_limited_charged_and_shown_at_its_own_size(shell):
    shell.start_cluster([HOST, GPU_HOST])
    table = "Mem,cores,gpus,limit 1,1,0,1h 2,2,2,30s 3,1,1,2h"
    options = ("--memory", "{mem}G", "--cpu", "{cores}", "--gpus", "{gpus}", "--time", "{limit}")
    job = sweep(shell, table, *options, "--", "serve")
    shell.advance(5)
    assert sizes(shell, job) == {1: 1024, 2: 2048}
    assert [run.host for run in shell.running(job) if run.allocation.id.index == 2] == ["n2"]
    assert sorted(shell.output("squeue -rh -o '%K %t %m %C %l'").splitlines()) == [
        "1 R 1G 1 1:00:00",
        "2 R 2G 2 0:30",
        "3 PD 3G 1 2:00:00",
    ]
    assert "1 row with mem=3, cores=1, gpus=1, limit=2h: " in shell.ok("job", "explain", job).out
    assert shell.job(job)["tasks"][2]["asked"] == {"cpu_milli": 1000, "memory_bytes": 3 << 30, "extra": {"gpu": 1}}
    assert "Each row sets --cpu {cores} --memory {mem}G" in shell.ok("job", "show", job).out
    shell.advance(60)
    assert sizes(shell, job) == {1: 1024, 3: 3072}
    state, granted = shell.output(f"sacct -nXP -j {job}_2 -o state,alloctres").split("|")
    assert state == "TIMEOUT"
    assert {"cpu=2", "mem=2G", "gres/gpu=2"} <= set(granted.split(","))
    assert "its rows set their own resources" in shell("job", "update", job, "--memory", "8G").err


@with_shell
def test_small_rows_pass_a_waiting_large_row_without_starving_it(shell):
    shell.start_cluster([HOST])
    shell.ok("submit", "--image", IMAGE, "--cpu", "2", "--time", "100s", "--", "sleep", "95")
    table = "cores 99 4" + " 1" * 40
    job = sweep(shell, table, "--cpu", "{cores}", "--time", "20s", "--", "sleep", "15")
    shell.advance(105)
    started = starts(shell, job)
    large = started.pop(2)
    assert 1 not in started  # It fits no node.
    assert 6 <= sum(start < large for start in started.values()) <= 12
    assert "1 row with cores=99: " in shell.ok("job", "explain", job).out


@with_shell
def test_rows_that_can_never_start_do_not_hide_the_others(shell):
    shell.start_cluster([HOST])
    table = "cores " + " ".join(str(cores) for cores in range(30, 0, -1))
    result = submit(shell, table, "--cpu", "{cores}", "--", "sleep", "1")
    assert "row 26 (cores=5): the job waits until the cluster changes" in result.err
    shell.advance(30)
    assert sorted(starts(shell, int(result.out))) == [27, 28, 29, 30]


@with_shell
def test_limits_count_each_row_at_its_own_size(shell):
    shell.start_cluster([HOST])
    shell.ok("settings", "set", "user/ana", "memory_max=3G", "job_time_max=1h")
    ana = shell.with_token("ana")
    options = ("--cpu", "100m", "--memory", "{mem}", "--time", "{limit}", "--", "serve")
    job = sweep(ana, "mem,limit 16M,2h 2G,1h 2G,1h 512M,1h 512M,1h 512M,1h", *options)
    shell.advance(10)
    assert sizes(shell, job) == {2: 2048, 4: 512, 5: 512}
    kill(shell, job, 2, 4, 5, oom=False)
    assert sizes(shell, job) == {3: 2048, 6: 512}
    assert "1 row with mem=16M, limit=2h: " in ana.ok("job", "explain", job).out
    shell.ok("settings", "set", "user/ana", "job_time_max=2h")
    shell.advance(10)
    assert sizes(shell, job)[1] == 16


@with_shell
def test_policy_and_partition_adjust_each_row(shell):
    shell.start_cluster([HOST])
    shell.ok("settings", "set", "policy/default", "bursting=false")
    shell.ok("settings", "set", "partition/main", "default=true", "memory_per_cpu_max=1G")
    job = sweep(shell.with_token("ana"), "mem 1G 3G", "--memory", "{mem}", "--limit-memory", "4G", "--", "serve")
    shell.advance(5)
    limits = {run.allocation.id.index: run.allocation.spec.limit for run in shell.running(job)}
    assert {index: (limit.cpu_milli, limit.memory_bytes >> 30) for index, limit in limits.items()} == {
        1: (1000, 1),
        2: (3000, 3),
    }


@with_shell
def test_refusal_names_the_row_and_the_column(shell):
    shell.start_cluster([HOST])
    shell.ok("settings", "set", "partition/main", "default=true", "memory_per_node_max=2G", "time_limit_max=1h")
    shell.ok("settings", "set", "partition/other")
    many = "size " + " ".join(f"{size}M" for size in range(16, 300))
    for table, options, message in (
        ("size 1G lots", ("--memory", "{size}"), "row 2 (size=lots)"),
        ("size 1G 4", ("--memory", "{size}"), "row 2 (size=4)"),
        ("size 1G 1G 3G", ("--memory", "{size}"), "allows at most 2G per node. This concerns row 3 (size=3G)"),
        ("size 1m 2h", ("--time", "{size}"), "row 2 (size=2h)"),
        ("size 1 -1", ("--gpus", "{size}"), "row 2 (size=-1)"),
        (many, ("--memory", "{size}"), "at most 250 different sizes"),
        ("size 1G", ("--memory", "{mem}"), "There is no such column"),
        ("size 1G", ("--memory", "{size}", "--nodes", "2"), "resources that each row sets"),
        ("size 1G", ("--memory", "{size}", "--partition", "main,other"), "a single partition"),
        ("size 1G", ("--limit-memory", "{size}"), "--limit-memory: '{size}' is not valid"),
        ("size 1G", ("--env", "SIZE={size}"), "Placeholders work only in"),
    ):
        result = submit(shell, table, *options, "--", "serve")
        assert (result.code, message in result.err) == (2, True), result.err
    assert "needs a table" in shell("submit", "--image", IMAGE, "--memory", "{size}", "--", "serve").err
    assert "with --array" in shell("submit", "--image", IMAGE, "--max-failures", "1", "--", "serve").err
    assert not shell.api().list_jobs().json()


@with_shell
def test_row_grows_from_its_own_memory_and_keeps_its_size_after_a_restart(shell):
    shell.start_cluster([HOST])
    job = sweep(shell, "mem 1G 2G 3G", "--memory", "{mem}", "--retry-memory", "6G", "--array", "%2", "--", "serve")
    shell.advance(5)
    kill(shell, job, 2)
    assert sizes(shell, job) == {1: 1024, 2: 4096}
    shell.cluster.hosts["n1"].crash()
    shell.start_hosts("n1")
    shell.advance(30)
    kill(shell, job, 1, oom=False)
    assert sizes(shell, job) == {2: 4096, 3: 3072}


@with_shell
def test_ranges_of_short_rows_have_one_size(shell):
    shell.start_cluster([HOST, HOST])
    job = sweep(shell, "mem" + " 16M 32M 48M" * 40, "--memory", "{mem}", "--", "exit", "0")
    shell.ok("job", "wait", job)
    runs = [run for run in shell.cluster.runs() if run.job == job]
    expected = {index: (index - 1) % 3 * 16 + 16 for index in range(1, 121)}
    assert {run.allocation.id.index: run.allocation.spec.request.memory_bytes >> 20 for run in runs} == expected
    charged = shell.output(f"sacct -nXP -j {job} -o jobid,reqmem").split()
    assert set(charged) == {f"{job}_{index}|{size}M" for index, size in expected.items()}


@with_shell
def test_python_and_workflow_files_set_row_resources(shell):
    shell.start_cluster([HOST])
    client = shell.client()
    rows = [{"mem": "32M"}, {"mem": "64M"}]
    job = client.submit(["serve"], image=IMAGE, each_row=rows, memory="{mem}").id
    with pytest.raises(InvalidArgument, match="Placeholders work only in"):
        client.submit(["serve"], image=IMAGE, each_row=rows, env={"SIZE": "{mem}"})
    (shell.home / "rows.csv").write_text("mem\n48M\n96M\n")
    path = shell.home / "flow.toml"
    path.write_text(f'[jobs.fit]\nimage = "{IMAGE}"\ncommand = ["serve"]\neach-row = "rows.csv"\nmemory = "{{mem}}"\n')
    step = json.loads(shell.ok("submit", "--json", "--file", path).out)["fit"]
    shell.advance(5)
    assert (sizes(shell, job), sizes(shell, step)) == ({1: 32, 2: 64}, {1: 48, 2: 96})


@with_shell
def test_rerun_keeps_the_sizes_of_rows_unless_it_sets_one_for_all(shell):
    shell.start_cluster([HOST])
    job = sweep(shell, "mem 32M 64M", "--memory", "{mem}", "--", "serve")
    for options, expected in (((), {1: 32, 2: 64}), (("--memory", "1G"), {1: 1024, 2: 1024})):
        shell.advance(5)
        kill(shell, job, 1, 2)
        job = int(shell.ok("job", "rerun", job, "--failed", *options).out)
        shell.advance(5)
        assert sizes(shell, job) == expected


@with_shell
def test_edit_of_only_resources_repeats_no_finished_row(shell):
    shell.start_cluster([HOST])
    job = sweep(shell, "n,mem 1,32M 2,32M", "--memory", "{mem}", "--", "serve", "{n}")
    shell.advance(5)
    kill(shell, job, 1, oom=False)
    kill(shell, job, 2)
    rerun = sweep(shell, "n,mem 1,64M 2,96M", "--rerun", job, "--memory", "{mem}", "--", "serve", "{n}")
    shell.advance(5)
    assert sizes(shell, rerun) == {2: 96}


@with_shell
def test_failure_limit_counts_final_failures_across_a_restart_and_spares_running_tasks(shell):
    shell.start_cluster([HOST])
    job = sweep(shell, "n 1 2 3 4 5 6", "--array", "%2", "--retries", "1", "--max-failures", "2", "--", "serve")
    shell.advance(5)
    for index in (1, 2, 1):
        kill(shell, job, index)
    shell.cluster.hosts["n1"].crash()
    shell.start_hosts("n1")
    shell.advance(30)
    assert sorted(sizes(shell, job)) == [2, 3]
    kill(shell, job, 2)
    assert sorted(sizes(shell, job)) == [3]
    shell.finish(job)
    waited = shell("job", "wait", job)
    assert (waited.code, "--max-failures 2" in waited.err) == (1, True)
    assert shell.job(job)["state"] == "failed"
    assert shell.job(job)["counts"] == {"failed": 2, "succeeded": 1, "cancelled": 3}
    for command in (("job", "show"), ("events",)):
        assert "by --max-failures 2" in shell.ok(*command, job).out
    rerun = int(shell.ok("job", "rerun", job, "--failed").out)
    assert shell.api().get_job(rerun).json()["asked"]["array"] == "1-2,4-6%2"


@with_shell
def test_failure_limit_stops_ranges(shell):
    shell.start_cluster([HOST, HOST])
    table = "code" + " 0 0 0 1" * 500
    job = sweep(shell, table, "--max-failures", "20", "--", "exit", "{code}")
    assert shell("job", "wait", job).code == 1
    shell.advance(10)
    counts = shell.job(job)["counts"]
    assert shell.job(job)["state"] == "failed"
    assert 20 <= counts["failed"] < 200
    assert counts["failed"] + counts["succeeded"] == len(starts(shell, job)) == 2000 - counts["cancelled"]
