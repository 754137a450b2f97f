"""Shared rows, selected fields and long lists give every reader the same results as a plain list."""

from fofoca_cli.slurm import brief_lists
from fofoca_cli.slurm.output.accounting import COLUMNS
from fofoca_cli.slurm.output.job_columns import BY_LETTER, BY_NAME
from node.api.jobs.list_rows import ALWAYS_SENT, FIELDS
from scheduler.queries import job_rows
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.api_requests import HELD, SMALL, record_failed_step, record_requests, request, submit
from tests.simulation.commands.shell import with_shell


class BriefDocument(dict):
    """A job or its `asked`, which fails if a command reads a field that a brief list lacks."""

    def __init__(self, values, prefix):
        super().__init__(values)
        sent = {*ALWAYS_SENT, "asked", "steps", *brief_lists.BRIEF_FIELDS.split(",")}
        self.omitted = FIELDS - sent
        self.prefix = prefix

    def get(self, name, default=None):
        assert self.prefix + name not in self.omitted
        return super().get(name, default)


@with_shell
def test_brief_lists_have_all_fields_that_their_columns_read(shell, monkeypatch):
    record_failed_step(monkeypatch, 0)
    shell.start_cluster([HostSpec(), HostSpec(cpus=8)])
    ana = shell.login("ana")
    variants = ("--exclusive -w n1", "-N2", "-a 0-3%1", "--hold", "-c 8", "--begin=now+1day", "--nice=5 -t 9")
    jobs = [int(ana.output(f"sbatch --parsable --mem=16M {options} --wrap true")) for options in variants]
    shell.finish(jobs[0], exit_code=3)
    shell.output(f"scontrol hold {jobs[2]}_3")
    shell.output(f"scancel {jobs[3]}")
    shell.advance(10)

    def watch(_agent, listed, _query):
        assert all("submit_line" not in job["asked"] for job in listed)
        return [BriefDocument(job | {"asked": BriefDocument(job["asked"], "asked.")}, "") for job in listed]

    def brief(columns):
        return [name for name, column in columns.items() if column.header in brief_lists.BRIEF_COLUMNS]

    monkeypatch.setattr("fofoca_cli.slurm.agent_client.AgentClient._with_all_tasks", watch)
    requests = record_requests(monkeypatch)
    remote = shell.at("n2")
    for option in (f"-o %{',%'.join(brief(BY_LETTER))}", f"-O {','.join(brief(BY_NAME))}"):
        assert len(remote.output(f"squeue -hr -t all -u ana -q normal -A root {option}").splitlines()) == 10
    names = brief({name: column for name, (column, _) in COLUMNS.items()})
    assert f"{jobs[0]}.0|" in remote.output(f"sacct -aDTP -o {','.join(names)}")
    assert requests == ["GET /v1/jobs"] * 3, "the steps came with the list"


@with_shell
def test_row_that_an_operator_has_read_is_redacted_for_its_owner(shell, monkeypatch):
    shell.start_cluster([HostSpec(cpus=2)])
    shell.ok("settings", "set", "preemption/default", "mode=freeze")
    shell.ok("settings", "set", "partition/low", "tier=0", "default=true")
    shell.ok("settings", "set", "partition/high", "tier=5")
    submit(shell, {**SMALL, "cpu_milli": 1000, "array": "0-1", "env": {"KEY": "private"}})
    shell.advance(120)
    (urgent,) = submit(shell, {**SMALL, "cpu_milli": 2000, "queueing": {"partition": "high"}}, user="ben")
    shell.advance(30)
    for part_tasks in (500, 1):
        monkeypatch.setattr("scheduler.queries.job_rows.PART_TASKS", part_tasks)
        for path in ("jobs?tasks=all", "jobs?tasks=live&fields=listed"):
            of_operator = shell.api().get(f"/v1/{path}").json()
            (of_owner,) = request(shell, "GET", path)
            assert [task["frozen_for"] for task in of_operator[0]["listed"]] == [urgent] * 2
            assert [task["frozen_for"] for task in of_owner["listed"]] == [None] * 2
            assert f"job {urgent}" in str(of_operator)
            assert f"job {urgent}" not in str(of_owner)
            assert "private" not in str(of_operator)


@with_shell
def test_rows_follow_settings_and_nodes(shell):
    shell.start_cluster([HostSpec(cpus=2), HostSpec(cpus=8)])
    shell.ok("settings", "set", "partition/main", "default=true")
    submit(shell, *[{**SMALL, "cpu_milli": 8000}] * 2)
    shell.advance(5)
    path = "jobs?state=pending&fields=unschedulable,billing_weights"
    assert request(shell, "GET", path)[0].keys() == {"id", "submitted_unix_s", "ended_unix_s"}
    shell.ok("node", "cordon", "n2")
    shell.advance(5)
    assert "the largest available node has 2" in request(shell, "GET", path)[0]["unschedulable"]
    shell.api().request("PATCH", "/v1/settings/partition/main", {"billing": {"cpu": 2}})
    assert request(shell, "GET", path)[0]["billing_weights"] == {"cpu": 2}


@with_shell
def test_list_in_parts_has_the_same_content_and_etag(shell, monkeypatch):
    shell.start_cluster([HostSpec()] * 2)
    submit(shell, *[HELD] * 4, {**SMALL, "array": "0-8%5"})
    shell.advance(10)

    def read(tasks, encoding):
        headers = {"accept-encoding": encoding}
        response = shell.call(shell.cluster.request, "n2", "GET", f"/v1/jobs?tasks={tasks}", headers=headers)
        return response.json(), response.headers["etag"], response.headers.get("content-encoding")

    plain = [read("all", "gzip"), read("live", "identity")]
    assert len(plain[0][0][-1]["listed"]) == 5
    monkeypatch.setattr("scheduler.queries.job_rows.PART_TASKS", 2)
    monkeypatch.setattr("node.api.framework.http_caching.CHUNK_ITEMS", 2)
    assert [read("all", "gzip"), read("live", "identity")] == plain
    assert shell.call(shell.cluster.request, "n1", "GET", "/v1/jobs?fields=asked.env").status_code == 400


@with_shell
def test_alike_jobs_share_one_summary_and_get_their_own_rows(shell, monkeypatch):
    shell.start_cluster([HostSpec(cpus=2)])
    shell.ok("settings", "set", "partition/main", "default=true")
    shell.ok("settings", "set", "partition/other", "tier=1")
    submit(shell, {**SMALL, "cpu_milli": 2000})
    users = [shell.login(name) for name in ("ana", "ben")]
    for number in range(20):
        users[number % 2].output(
            f"sbatch --mem=16M -J j{number} -o o{number} --comment={number} --wrap 'echo {number}'"
        )
    shell.advance(10)
    described = []
    describe = job_rows.job_summary
    monkeypatch.setattr(job_rows, "job_summary", lambda job, *rest: described.append(job.id) or describe(job, *rest))
    monkeypatch.setattr(job_rows, "CACHED_BYTES_MAX", 0)
    assert len(shell.api().get("/v1/jobs").json()) == 21
    assert len(described) <= 3

    begin_unix_s = shell.api().get("/v1/jobs").json()[-1]["submitted_unix_s"] + 20
    own_shapes = []
    for user in (*users, *users):
        for options in ("-c2", "--hold", "--exclusive", "-a 0-1%1"):
            job = int(user.output(f"sbatch --parsable --mem=16M {options} --wrap true"))
        for index in (0, 1):
            shell.output(f"scontrol hold {job}_{index}")
        submit(shell, {**SMALL, "queueing": {"begin_unix_s": begin_unix_s}})
        own_shapes.append(int(user.output("sbatch --parsable --mem=16M -p main,other --wrap true")))
        own_shapes += submit(shell, {**SMALL, "placement": {"per_node": 1}})
        own_shapes += submit(shell, {**SMALL, "files": {"volumes": [{"name": "data", "target": "/data"}]}})
        shell.advance(20)
    described.clear()
    shared = shell.api().get("/v1/jobs?tasks=all").json()
    assert set(own_shapes) <= set(described)
    monkeypatch.setattr(job_rows, "likeness", lambda _: None)
    assert shared == shell.api().get("/v1/jobs?tasks=all").json()
