"""Real agents agree on the cluster version, and keep releases that it does not support out of the cluster."""

import shutil
import signal

import pytest

from scheduler.model.cluster_version import CURRENT, PREVIOUS, RELEASES, release_name
from tests.end_to_end.agents import START_TIMEOUT_S, Agents
from tests.end_to_end.command_line import CommandLine, eventually
from tests.upgrade import released

pytestmark = pytest.mark.slow


def releases(*commits):
    return pytest.mark.parametrize("released_code", commits, indirect=True, ids=lambda commit: commit[:7])


@pytest.fixture
def agents(tmp_path):
    agents = Agents(tmp_path, 2)
    yield agents
    agents.end()


def start_all(agents, code):
    for agent in agents.nodes.values():
        agent.environment = released.environment(code)
    agents.start()


def stop(agent):
    agent.signal(signal.SIGTERM)
    eventually("the agent has stopped", lambda: agent.returncode is not None)


def start(agent, code=released.REPOSITORY):
    """Start an agent, and wait until it serves requests or has exited."""
    agent.environment = released.environment(code)
    agent.start()
    eventually("it serves or has exited", lambda: agent.is_responding() or agent.returncode, START_TIMEOUT_S)


def version(agent):
    return agent.get("/v1/cluster/version")


def alive(agent):
    return [node["name"] for node in agent.get("/v1/nodes") if node["state"] == "alive"]


def test_release_names_match_the_tested_commits():
    assert list(RELEASES.values()) == [commit[:7] for commit in released.COMMITS]


@releases(released.PREVIOUS)
def test_new_cluster_has_the_current_version_at_once_and_excludes_the_previous_release(agents, released_code):
    n1 = agents["n1"]
    n2 = agents["n2"]
    agents.start()
    # A new agent decides its version shortly after it sees a peer. It must not pass through an earlier version.
    eventually("both have decided", lambda: version(n1)["active"] == version(n2)["active"] == CURRENT)
    assert "the cluster version has risen" not in n1.log() + n2.log()

    stop(n2)
    start(n2, released_code)
    assert n2.returncode
    assert f"its cluster has version {CURRENT}" in n2.log()

    shutil.rmtree(n2.data)
    n2.start()
    eventually("n1 reports n2", lambda: version(n1)["excluded"] == ["n2"])
    assert alive(n1) == ["n1"]

    n2.kill()
    start(n2)
    agents.round_up()
    eventually("n2 has joined", lambda: (version(n2)["active"], version(n1)["excluded"]) == (CURRENT, []))


@releases(released.PREVIOUS)
def test_unreachable_host_blocks_the_rise_until_it_is_removed(agents, released_code):
    n1 = agents["n1"]
    n2 = agents["n2"]
    start_all(agents, released_code)
    stop(n2)
    stop(n1)

    start(n1)  # Gossip has forgotten n2 now.
    job = n1.submit(argv=["sleep", "2"])
    n1.wait(job)

    assert (version(n1)["active"], version(n1)["blockers"]) == (PREVIOUS, {"n2": "unreachable"})
    CommandLine("", {"FOFOCA_TOKEN": n1.token}).ok(
        "node", "rm", "n2", "--accept-risk", "running-writers", "--node-api", n1.url
    )
    eventually("the version rises", lambda: version(n1)["active"] == CURRENT)


@releases(*released.COMMITS[:-1])
def test_agent_refuses_to_join_older_agents_and_names_the_release_to_install(agents, released_code):
    n1 = agents["n1"]
    n2 = agents["n2"]
    start_all(agents, released_code)
    stop(n1)

    start(n1)

    assert n1.returncode
    assert (
        f"the release on n2 is too old to run beside this one. Upgrade every host to release {release_name(PREVIOUS)}"
        in n1.log()
    )

    stop(n2)
    start(n1)
    n2.start()  # An agent that was forgotten in the upgrade is excluded, and does not stop the upgraded one.
    eventually("n1 reports n2", lambda: version(n1)["excluded"] == ["n2"])
    assert alive(n1) == ["n1"]


@releases(released.PREVIOUS)
def test_agent_refuses_to_join_a_cluster_whose_last_upgrade_is_unfinished(agents, released_code):
    n1 = agents["n1"]
    n2 = agents["n2"]
    for agent in (n1, n2):
        agent.data.mkdir(exist_ok=True)
        (agent.data / "hold-version").touch()
    start_all(agents, released_code)
    stop(n1)

    start(n1)

    assert n1.returncode
    assert f"its version has not risen to {PREVIOUS} yet" in n1.log()
    start(n1, released_code)
    assert version(n1)["active"] == version(n2)["active"] == PREVIOUS - 1


def test_agent_refuses_the_data_directory_of_a_newer_cluster(tmp_path):
    agent = Agents(tmp_path, 1)["n1"]
    agent.data.mkdir()
    (agent.data / "cluster-version").write_text(f"{CURRENT + 1}\n")

    refusal = CommandLine("")("agent", "--config", agent.config, timeout_s=30)

    assert refusal.code
    assert f"its cluster has version {CURRENT + 1}" in refusal.err


def test_held_version_below_the_previous_one_becomes_that_one_and_rises_after_its_release(tmp_path):
    agents = Agents(tmp_path, 1)
    agent = agents["n1"]
    agent.data.mkdir()
    (agent.data / "cluster-version").write_text(f"{PREVIOUS - 2}\n")
    (agent.data / "hold-version").touch()
    try:
        agents.start()
        agent.wait(agent.submit(argv=["true"]))
        assert (version(agent)["active"], version(agent)["held"]) == (PREVIOUS, True)
        assert int((agent.data / "cluster-version").read_text()) == PREVIOUS

        CommandLine("", {"FOFOCA_TOKEN": agent.token}).ok("cluster", "version", "--release", "--node-api", agent.url)

        eventually("the version rises", lambda: version(agent)["active"] == CURRENT)
    finally:
        agents.end()
