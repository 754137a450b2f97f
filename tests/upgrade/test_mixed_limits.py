"""Agents of release 0.10 and of this one show, change and enforce the same limits."""

from functools import partial

import pytest

from scheduler.model.cluster_version import CURRENT
from tests.end_to_end.agents import Agents
from tests.end_to_end.command_line import CommandLine, eventually
from tests.upgrade import released
from tests.upgrade.test_version_gate import releases, start, start_all, stop, version

pytestmark = pytest.mark.slow


@pytest.fixture
def agents(tmp_path):
    agents = Agents(tmp_path, 2)
    yield agents
    agents.end()


@releases(released.PREVIOUS)
@pytest.mark.parametrize("leader_first", [True, False])
def test_limits_hold_throughout_the_upgrade(agents, released_code, leader_first):
    start_all(agents, released_code)
    nodes = sorted(agents.nodes, key=lambda name: agents["n1"].node(name)["leader"] != leader_first)
    new, old = (agents[name] for name in nodes)
    old_command = CommandLine("", {"FOFOCA_TOKEN": old.token, **released.environment(released_code)})
    new_command = CommandLine("", {"FOFOCA_TOKEN": new.token})
    set_at_old = partial(old_command.ok, "settings", "set", "--node-api", old.url)
    set_at_new = partial(new_command.ok, "settings", "set", "--node-api", new.url)

    def expect(agent, **fields):
        def matches():
            (user,) = agent.get("/v1/settings/user")
            return {field: user.get(field) for field in fields} == fields

        eventually(f"{agent.url} shows {fields}", matches)

    set_at_old("user/*", "cpu_max=4", "tasks_max=9", "jobs_max=1", "resources_max=cpu=2,gpu=1")
    set_at_old("policy/default", "rerun_new_ids=true", "slurm_compatible=true")
    stop(new)
    start(new)
    agents.round_up()
    expect(new, resources_max={"cpu": 2, "gpu": 1, "tasks": 9}, submitted_jobs_max=1, jobs_max=None)
    expect(old, cpu_milli_max=4000, jobs_max=1, resources_max={"cpu": 2, "gpu": 1})
    for agent in (new, old):
        job = agent.submit(argv=["true"], queueing={"hold": True})
        with pytest.raises(OSError, match="429"):
            agent.submit(argv=["true"], queueing={"hold": True})
        agent.cancel(job)

    set_at_old("user/*", "resources_max=")  # This release keeps `cpu_max`.
    expect(new, resources_max={"cpu": 4, "tasks": 9})
    set_at_new("user/*", "resources_max=cpu=16")
    expect(old, cpu_milli_max=16_000, tasks_max=9, submitted_jobs_max=1)
    set_at_old("user/*", "cpu_max=32", "resources_max=gpu=2")
    set_at_new("policy/default", "strict_resize=true", "reserve_usage=true")
    eventually("the policy arrives", lambda: old.get("/v1/settings/policy")[0].get("reserve_usage"))
    (policy,) = old.get("/v1/settings/policy")
    assert (policy["strict_resize"], policy["slurm_compatible"]) == (True, True)

    stop(old)
    start(old)
    eventually("the version rises", lambda: version(new)["active"] == version(old)["active"] == CURRENT)
    set_at_new("user/*", "resources_max=tasks=0")
    for agent in (new, old):
        expect(agent, resources_max={"cpu": 32, "gpu": 2, "tasks": 0}, submitted_jobs_max=1)


@releases(released.PREVIOUS)
def test_commands_of_both_releases_work_with_agents_of_both(agents, released_code, tmp_path):
    start_all(agents, released_code)
    nodes = sorted(agents.nodes, key=lambda name: agents["n1"].node(name)["leader"])
    new, old = (agents[name] for name in nodes)
    old_command = CommandLine("", {"FOFOCA_TOKEN": old.token, **released.environment(released_code)})
    new_command = CommandLine("", {"FOFOCA_TOKEN": new.token})
    old_command.ok("settings", "set", "policy/default", "resize=operators", "--node-api", old.url)
    old_command.ok("settings", "set", "partition/main", "default=true", "--node-api", old.url)
    exported = tmp_path / "settings.json"
    exported.write_text(old_command.ok("settings", "show", "--json", "--node-api", old.url).out)
    stop(new)
    start(new)
    agents.round_up()

    new_command.ok("settings", "load", exported, "--node-api", new.url)
    assert new.get("/v1/settings/policy")[0]["resize"] == "operators"
    conf = tmp_path / "slurm.conf"
    conf.write_text("NodeName=n[1-2]\nPartitionName=main Nodes=ALL Default=YES\n")
    for command, agent in ((old_command, new), (new_command, old)):
        command.ok("slurm", "import", conf, "--plan", "--node-api", agent.url)

    labels = ["alias=x", "compose=x"]
    options = [f"--job-label={label}" for label in labels]
    for number, agent in enumerate((new, old) * 2):  # The controller of a service can be either node.
        new_command.ok(
            "service", "deploy", f"s{number}", "--node-api", agent.url, "--replicas=0", *options, "--", "true"
        )
        exported_service = new_command.ok("service", "export", f"s{number}", "--node-api", agent.url).json
        assert (exported_service["placement"]["labels"], exported_service.get("project")) == (labels, None)

    job = new_command.ok("submit", "--node-api", old.url, "--hold", *options, "--", "true").out.strip()
    assert not old.get(f"/v1/jobs/{job}").get("project")

    limits = ("settings", "set", "user/ana", "resources_max=memory=1G", "--node-api")
    assert "runs release 0.10" in new_command(*limits, old.url).err
    assert old.get("/v1/settings/user") == []
    new_command.ok(*limits, new.url)


@releases(released.PREVIOUS)
def test_commands_warn_that_a_released_home_covers_only_one_run(agents, released_code):
    start_all(agents, released_code)
    old = agents["n1"]
    command = CommandLine("", {"FOFOCA_TOKEN": old.token, "FOFOCA_API": old.url})
    jobs = [command.ok("submit", "--hold", "--", "true").out.strip() for _ in range(3)]
    for ids in (jobs[:1], jobs[1:]):
        assert "reruns were not included" in command.ok("job", "cancel", *ids).err
    waited = command("job", "wait", *jobs)
    assert (waited.code, waited.err.count("are not included")) == (1, 3)
    assert "warning" not in command("job", "wait", "--this-run", jobs[0]).err
