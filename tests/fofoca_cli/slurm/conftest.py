"""The commands in these tests have no agent."""

import pytest

from tests.fofoca_cli.slurm.launcher import Job, build_srun


@pytest.fixture(autouse=True)
def cluster_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fofoca_cli.slurm.cluster_name._ask_agent", lambda: "fofoca")


@pytest.fixture(scope="session")
def srun(tmp_path_factory):
    return build_srun(tmp_path_factory.mktemp("program"))


@pytest.fixture
def job(srun, tmp_path):
    job = Job(srun.path, tmp_path)
    yield job
    for process in job.processes:
        process.kill()
        process.wait()
    job.list.unlink()
    srun.assert_no_reports()
