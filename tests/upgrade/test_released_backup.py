"""The `fofoca cluster backup` of every release saves a current cluster with its job archive."""

import pytest

from tests.end_to_end.agents import Agents
from tests.end_to_end.command_line import CommandLine, eventually
from tests.upgrade import released

pytestmark = pytest.mark.slow
JOBS = 12


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    """Yield an agent that has archived some of its jobs."""
    agents = Agents(tmp_path_factory.mktemp("original"), 1)
    agent = agents["n1"]
    agent.config.write_text(agent.config.read_text().replace("[scheduler]", "[scheduler]\nhistory_jobs_max = 10"))
    try:
        agents.start()
        for _ in range(JOBS):
            agent.wait(agent.submit(argv=["true"]))
        eventually("jobs are archived", lambda: len(agent.get("/v1/jobs?archived=0")) < JOBS, 120)
        yield agent
    finally:
        agents.end()


@pytest.mark.parametrize("released_code", released.COMMITS[3:], indirect=True, ids=lambda commit: commit[:7])
def test_backup_of_a_released_client_restores_all_jobs(agent, released_code, tmp_path):
    """The first three releases have no `fofoca cluster backup`."""
    (tmp_path / "passphrase").write_text("correct horse")
    arguments = (tmp_path / "backup", "--passphrase-file", tmp_path / "passphrase")
    old_fofoca = CommandLine("", {**released.environment(released_code), "FOFOCA_TOKEN": agent.token})
    old_fofoca.ok("cluster", "backup", *arguments, "--node-api", agent.url)
    old_fofoca.ok("cluster", "restore", "--check", *arguments)

    restored = Agents(tmp_path, 1)
    restored["n1"].token = agent.token  # The backup has the key.
    CommandLine("").ok("cluster", "restore", *arguments, "--keep-config", "--config", restored["n1"].config)
    try:
        restored.start()
        assert [job["state"] for job in restored["n1"].get("/v1/jobs")] == ["succeeded"] * JOBS
    finally:
        restored.end()


@pytest.mark.parametrize("released_code", released.COMMITS[-1:], indirect=True, ids=lambda commit: commit[:7])
def test_previous_release_opens_a_backup_with_images(agent, released_code, tmp_path):
    (tmp_path / "root").mkdir()
    (tmp_path / "root/passphrase").write_text("correct horse")
    arguments = (tmp_path / "backup", "--passphrase-file", tmp_path / "root/passphrase")
    fofoca = CommandLine("", {"FOFOCA_TOKEN": agent.token, "FOFOCA_API": agent.url})
    fofoca.ok("image", "import", "own:1", tmp_path / "root")
    assert "Images included: 1." in fofoca.ok("cluster", "backup", *arguments).out
    old_fofoca = CommandLine("", released.environment(released_code))
    assert "not included: own:1" in old_fofoca.ok("cluster", "restore", "--check", *arguments).out
