"""The API filters, sorts and counts the jobs of all home nodes and of the archive."""

import random

import pytest

from fofoca_cli import names
from node.history import facets
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.api_requests import HELD, SMALL, request, submit
from tests.simulation.commands.shell import with_shell
from tests.simulation.support.archives import HOST, QUICK, run_jobs, segment_files


def start_site(shell, *, ha, host=None):
    """Start three nodes with the partitions `short` on n1 and `long` on n2. Return an operator's client."""
    shell.start_cluster([host or HostSpec()] * 3, ha=ha)
    shell.ok("settings", "set", "partition/short", "constraints=node=n1")
    shell.ok("settings", "set", "partition/long", "constraints=node=n2")
    shell.advance(2)
    return shell.at("n2").api()


def large(partition, **fields):
    return {**SMALL, "cpu_milli": 3000, "queueing": {"partition": partition}, **fields}


def found(api, **query):
    return [job["id"] for job in api.search_jobs(**query).json()["jobs"]]


def fill_queue(shell):
    """Submit three jobs of ben to `long`, and then three of ana to `short`. The first job of each runs."""
    of_ben = submit(shell, *[large("long")] * 3, user="ben", node="n3")
    shell.advance(2)
    of_ana = submit(shell, *[large("short", name="Solver")] * 3)
    shell.advance(3)
    return of_ben, of_ana


@with_shell
def test_search_filters_sorts_and_counts_all_homes(shell):
    api = start_site(shell, ha=True)
    held, oversized = submit(shell, HELD, large("short", cpu_milli=900_000))
    of_ben, of_ana = fill_queue(shell)

    order = [*of_ben[1:], *of_ana[1:], held, oversized]
    assert found(api, state="waiting", sort="queue") == order
    assert found(api, state="waiting", sort="queue", first=3, count=2) == order[3:5]
    assert found(api, state="waiting", sort="queue", reverse=1) == order[::-1]
    assert found(api, sort="owner", reverse=1, count=2) == [of_ben[2], of_ben[1]]
    assert found(api, text="solv ANA") == of_ana
    assert found(api, partition="long") == of_ben
    assert found(api, node="n1") == of_ana[:1]
    assert found(api, state="unschedulable") == [oversized]
    assert found(api, waits_for="hold") == [held]
    overview = api.get_overview().json()
    assert (overview["total"]["waiting"], overview["total"]["unschedulable"]) == (6, 1)
    assert {row["name"]: row["jobs"]["waiting"] for row in overview["partitions"]} == {"all": 1, "long": 2, "short": 3}
    used_milli = [row["capacity"]["cpu_milli"] - row["free"]["cpu_milli"] for row in overview["partitions"]]
    assert used_milli == [6000, 3000, 3000]
    assert {row["name"]: row["jobs"]["cpu_milli"] for row in overview["users"]} == {"ana": 3000, "ben": 3000}

    for query in ("owner=ben", "partition=long", "text=ben", "node=n2", f"ids={of_ben[0]}"):
        hidden = request(shell, "GET", f"search?{query}&group_by=owner&cache=use", node="n2")
        assert (hidden["total"]["jobs"], hidden["groups"], hidden["jobs"]) == (0, {"owner": {}}, [])
    own = request(shell, "GET", "overview?cache=use", node="n2")
    assert ([row["name"] for row in own["users"]], own["total"]["jobs"]) == (["ana"], 5)

    request(shell, "DELETE", f"jobs/{held}")
    assert found(api, state="cancelled") == [held]
    shell.cluster.hosts["n3"].power_cut()
    assert found(api, partition="long") == of_ben


@with_shell
def test_place_counts_only_the_jobs_that_could_use_the_same_nodes(shell):
    api = start_site(shell, ha=False)
    of_ben, of_ana = fill_queue(shell)
    (oversized,) = submit(shell, large("short", cpu_milli=900_000))
    assert request(shell, "GET", f"jobs/{oversized}/explain")["position"] is None
    assert found(api, waits_for="resources", sort="queue") == [of_ben[1], of_ana[1], oversized]
    (row,) = request(shell, "GET", f"search?ids={of_ana[1]}", node="n3")["jobs"]
    assert row["waits_for"] == "resources"
    assert request(shell, "GET", "queue?asked=1")["jobs"][2]["waits_for"] == "resources"
    assert request(shell, "GET", f"jobs?ids={of_ana[1]}")[0]["waits_for"] == "resources"
    for job in (row, request(shell, "GET", f"jobs/{of_ana[1]}/explain", node="n3")):
        assert (job["position"], job["place"], job["competing"], job["partition"]) == (3, 1, 2, "short")
    assert request(shell, "POST", "jobs?test_only=1", large("short"), node="n2")["ahead"] == 2


@with_shell
def test_commands_use_the_search(shell, monkeypatch):
    start_site(shell, ha=False)
    of_ben, of_ana = fill_queue(shell)
    step = request(shell, "POST", "workflows", {"jobs": {"prepare": {"job": HELD}}})["jobs"]["prepare"]

    def rows(command):
        return [line.split() for line in shell.output(f"fofoca {command}").splitlines()[1:]]

    def ids(options):
        return [int(row[0]) for row in rows(f"job ls {options}")]

    assert ids("--state waiting --sort queue -n 3") == [*of_ben[1:], of_ana[1]]
    assert ids("--node n2 --since 1h") == of_ben[:1]
    assert ids("--search solver --last 1") == of_ana[2:]
    assert ids("--partition long --until 1h") == []
    assert ids(f"--workflow {step}") == [step]
    assert rows("job ls --count-by owner") == [["ana", "4", "1", "3", "0"], ["ben", "3", "1", "2", "0"]]
    assert [row[:4] for row in rows("job workflows")] == [[str(step - 1000), "prepare", "ana", "pending"]]
    assert "--since" in shell.run("fofoca job ls --since soon").err
    dry_run = shell.output(f"fofoca submit --test-only --image {IMAGE} --partition short --cpu 3 -- true")
    assert "2 jobs are ahead" in dry_run
    monkeypatch.setattr("fofoca_cli.commands.queue.SHOWN_IN_TOP", 2)
    assert shell.output("fofoca top").endswith("... and 5 older jobs")
    monkeypatch.setattr("fofoca_cli.output.terminal_columns", lambda: 100)
    assert "2 of 2" in shell.output("fofoca job ls --partition short")
    assert shell.output("fofoca job queue").count("waiting for resources") == 2
    monkeypatch.setattr("fofoca_cli.support.connect.agents", shell.api)
    monkeypatch.setattr(names, "SHOWN_MAX", 1)
    assert [completion.value for completion in names.jobs(str(of_ben[0]))] == [str(of_ben[0])]
    assert [name for name, _ in names.partitions()] == ["long", "short"]


@pytest.mark.slow
@with_shell
def test_running_jobs_of_a_failed_home_are_found_on_their_nodes(shell):
    api = start_site(shell, ha=False)
    of_ben, _ = fill_queue(shell)
    shell.cluster.hosts["n3"].power_cut()
    shell.advance(25)
    assert found(api, partition="long") == of_ben[:1]
    assert api.search_jobs(count=0).missing == "n3"
    assert request(shell, "GET", "search?partition=long")["total"]["jobs"] == 0


@with_shell
def test_node_filter_includes_earlier_attempts(shell):
    shell.start_cluster([HostSpec()] * 2)
    (job,) = submit(shell, SMALL)
    first_node = shell.wait_for_task(job, "running")["node"]
    shell.ok("node", "cordon", first_node)
    shell.ok("job", "requeue", job)
    shell.wait_for_task(job, "running", attempt=2)
    (row,) = request(shell, "GET", f"search?node={first_node}")["jobs"]
    assert (first_node in row["nodes"], row["used_nodes"]) == (False, ["n1", "n2"])


@with_shell
def test_job_in_both_the_ledger_and_the_archive_counts_once(shell, monkeypatch):
    monkeypatch.setattr("scheduler.queries.job_index.SHARED_S_PER_JOB", 3600)
    shell.start_cluster([HOST])
    jobs = submit(shell, QUICK)
    shell.advance(3)
    api = shell.api()
    assert found(api, cache="use") == jobs  # The shared scan still has the job after it is archived.
    shell.call(run_jobs, shell.cluster, "n1")
    assert api.search_jobs(owner="ana", cache="use").json()["total"]["jobs"] == 1


@with_shell
def test_search_and_workflows_reach_the_archive(shell, monkeypatch):
    monkeypatch.setattr("scheduler.home.job_records.PACKED_TASKS_MIN", 2)
    monkeypatch.setattr("node.history.facets.BATCH_JOBS", 2)
    api = start_site(shell, ha=False, host=HOST)
    shell.ok("settings", "set", "account/optics", "users=ana")
    (array,) = submit(shell, {**QUICK, "array": "0-3", "queueing": {"partition": "long", "account": "optics"}})
    steps = {"prepare": {"job": QUICK}, "solve": {"job": SMALL, "needs": ["prepare"]}}
    jobs = request(shell, "POST", "workflows", {"jobs": steps})["jobs"]
    shell.advance(5)
    assert found(api, node="n2", account="optics", state="succeeded") == [array]
    shell.call(run_jobs, shell.cluster, "n1")
    assert segment_files(shell.cluster, "n1")

    with monkeypatch.context() as patch:
        patch.setattr("node.api.jobs.cluster_search.INDEXING_S", 0)
        unindexed = api.search_jobs(account="optics").json()
        assert (unindexed["complete"], unindexed["jobs"]) == (False, [])
    assert found(api, node="n2", account="optics") == [array]
    assert found(api, node="n1", account="optics") == []
    assert api.search_jobs(count=0).json()["total"]["jobs"] == 15
    assert request(shell, "GET", "search?count=0", node="n2")["total"]["jobs"] == 3
    (workflow,) = request(shell, "GET", "workflows?text=solve&state=running", node="n2")["workflows"]
    assert (workflow["id"], workflow["states"]) == (jobs["prepare"], {"succeeded": 1, "running": 1})
    shown = request(shell, "GET", f"workflows/{jobs['solve']}", node="n2")["steps"]
    assert [(step["name"], step["needs"]) for step in shown] == [("prepare", []), ("solve", ["prepare"])]
    assert request(shell, "GET", "workflows", user="bob")["total"] == 0
    refused = shell.call(shell.cluster.request, "n2", "GET", f"/v1/workflows/{jobs['solve']}", user="bob")
    assert refused.status_code == 404


@with_shell
def test_waiting_job_names_all_its_partitions(shell):
    api = start_site(shell, ha=False)
    running, _, waiting = submit(shell, *[large("short,long")] * 3)
    shell.advance(3)
    partitions = {job["id"]: job["partition"] for job in api.search_jobs().json()["jobs"]}
    assert partitions[running] in ("short", "long")
    assert partitions[waiting] == "short,long"
    assert "in line for its nodes in partition short,long" in shell.ok("job", "explain", waiting).out


@with_shell
def test_jobs_without_the_sorted_time_come_last(shell):
    api = start_site(shell, ha=False)
    held, started = submit(shell, HELD, SMALL)
    shell.advance(3)
    request(shell, "DELETE", f"jobs/{started}")
    shell.advance(3)
    for sort in ("started", "ended"):
        assert found(api, sort=sort) == found(api, sort=sort, reverse=1) == [started, held]


@with_shell
def test_job_in_two_segments_of_the_archive_counts_once(shell, monkeypatch):
    shell.start_cluster([HOST])
    jobs = submit(shell, QUICK)
    shell.call(run_jobs, shell.cluster, "n1")
    evaluate = facets._evaluate
    # During a merge, the new segment has the jobs of the segments that it replaces.
    monkeypatch.setattr(facets, "_evaluate", lambda search, chunks, skipped: evaluate(search, chunks * 2, skipped))
    result = shell.api().search_jobs(owner="ana").json()
    assert [job["id"] for job in result["jobs"]] == jobs
    assert result["total"]["jobs"] == 1


def random_criteria(rng, jobs):
    """Return a few of the criteria that the list and the search share. The times are the jobs' own, to test bounds."""
    times = [job[field] for job in jobs for field in ("submitted_unix_s", "ended_unix_s") if job[field]]
    criteria = {
        "owner": rng.choice(["ana", "ben", "bob"]),
        "name": rng.choice(["mesh", "solve", "absent"]),
        "ids": ",".join(str(job["id"]) for job in rng.sample(jobs, 12)),
        "state": ",".join(rng.sample(["pending", "running", "succeeded", "cancelled"], 2)),
        "since": rng.choice(times),
        "until": rng.choice(times),
        "active_since": rng.choice(times),
    }
    return dict(rng.sample(sorted(criteria.items()), rng.randint(1, 3)))


def meets(job, name, value):
    if name == "ids":
        return str(job["id"]) in value.split(",")
    if name == "state":
        return job["state"] in value.split(",")
    if name == "since":
        return job["submitted_unix_s"] >= value
    if name == "until":
        return job["submitted_unix_s"] <= value
    if name == "active_since":
        return job["state"] in ("pending", "running") or job["ended_unix_s"] >= value
    return job[name] == value


@with_shell
def test_list_and_search_select_the_same_jobs_from_every_source(shell):
    rng = random.Random(1)
    shell.start_cluster([HOST] * 3, ha=True)
    api = shell.at("n2").api()
    for node in ("n1", "n2", "n3") * 6:
        spec = {**rng.choice([QUICK, QUICK, SMALL, HELD]), "name": rng.choice(["mesh", "solve"])}
        user = rng.choice(["ana", "ben"])
        (job,) = submit(shell, spec, node=node, user=user)
        shell.advance(0.5)
        if rng.random() < 0.2:
            request(shell, "DELETE", f"jobs/{job}", user=user)
    shell.call(run_jobs, shell.cluster, "n1")
    assert segment_files(shell.cluster, "n1")
    for has_failed_home in (False, True):
        if has_failed_home:
            shell.cluster.hosts["n3"].power_cut()
            shell.advance(3)  # If the host had etcd's leader, its jobs are reported as missing until the election.
        jobs = api.list_jobs().json()
        assert len(jobs) == 30
        assert {job["state"] for job in jobs} == {"pending", "running", "succeeded", "cancelled"}
        for _ in range(3 if has_failed_home else 40):
            criteria = random_criteria(rng, jobs)
            expected = [job["id"] for job in jobs if all(meets(job, *criterion) for criterion in criteria.items())]
            assert [job["id"] for job in api.list_jobs(**criteria).json()] == expected, criteria
            assert found(api, **criteria) == expected, criteria
