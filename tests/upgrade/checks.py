"""What must hold in a cluster at every step of an upgrade."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import eventually, lab_leftovers
from tests.upgrade.mixed_lab import NODES, MixedLab, settled
from tests.upgrade.objects import SMALL, Objects
from tests.upgrade.workload import Workload

NEEDS_LXC = pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems()))
NEEDS_ETCD = pytest.mark.skipif(shutil.which("etcd") is None, reason="no etcd (on Debian: apt-get install etcd-server)")
SHORT_TASKS = 200


class BusyCluster:
    """A lab of a released commit, with running work and objects of every kind that the release has."""

    def __init__(self, lab: MixedLab, code: Path, directory: Path, ha: bool) -> None:
        self.lab = lab
        self._ha = ha
        self._directory = directory
        self.objects = Objects(lab, code, directory)
        self.work = Workload(lab)
        self.objects.create()
        self.work.submit()

    def start_ranges(self, node: str) -> int:
        """Submit an array of short tasks, and return while a node works on a range of it."""
        options = (*SMALL, "--reuse", "--constraint", f"node={node}", "--array", f"0-{SHORT_TASKS - 1}%2")
        job = self.objects.old_cli.submit(*options, "--", "sh", "-c", "echo $FOFOCA_TASK_INDEX; sleep 0.1")
        eventually("it runs in ranges", lambda: any(Path(self.lab.node(node).data).glob("ranges/*")))
        return job

    def check_ranges(self, job: int) -> None:
        fofoca = self.objects.new_cli
        fofoca.ok("wait", job, timeout_s=120)
        assert [task["state"] for task in fofoca.job(job)["tasks"]] == ["succeeded"] * SHORT_TASKS
        for index in (0, SHORT_TASKS - 1):
            assert fofoca.ok("logs", f"{job}.{index}").out == f"{index}\n"

    def run_present_on(self, *names: str) -> None:
        """Upgrade or roll back one node at a time, until exactly these nodes run the current code."""
        for name in sorted(set(names) ^ self.lab.present):
            self.lab.run_present_on(self.lab.present ^ {name})
            self._wait_for_etcd()

    def _wait_for_etcd(self) -> None:
        def is_healthy() -> bool:
            return all(self.lab.client(name).get("/v1/cluster").json()["hosts_that_may_be_lost"] for name in NODES)

        eventually("all etcd members are healthy", lambda: not self._ha or is_healthy())

    def check(self) -> None:
        """Assert that nothing was lost or restarted, and that every node runs and serves the jobs of every other."""
        self._wait_for_etcd()
        work = self.work
        for node in NODES:
            # A task's start is not in the ledger. After a restart, the task's node reports it to the home node again.
            settled(f"{node} reports the tasks", lambda node=node: work.tasks(node), lambda: work.before)
        assert set(work.starts().values()) == {1}
        self.objects.check()
        self._check_new_jobs()

    def _check_new_jobs(self) -> None:
        lab = self.lab
        jobs = {
            (home, node): lab.submit(home, argv=["echo", home, node], constraints=[f"node={node}"], time_limit_s=60)
            for home in NODES
            for node in NODES
        }
        for (home, node), job in jobs.items():
            third = lab.client(next(name for name in NODES if name not in (home, node)), lab.ana)
            (task,) = third.get(f"/v1/jobs/{job}", wait_s=60).json()["tasks"]
            assert (task["state"], task["node"], task["attempt"]) == ("succeeded", node, 1), task
            assert third.get(f"/v1/jobs/{job}/logs").body.decode() == f"{home} {node}\n"

    def check_command_line(self, node: str) -> None:
        """Assert that the command line of the other release works with a node."""
        fofoca = self.objects.old_cli if node in self.lab.present else self.objects.new_cli
        at = ("--node-api", self.lab.url(node))
        running = self.work.jobs["service"]
        assert fofoca.ok("run", *at, *SMALL, "--", "echo", "hello").out == "hello\n"
        assert "started" in fofoca.ok("logs", *at, running).out
        assert fofoca.ok("exec", *at, running, "--", "hostname").out == f"job{running}-0\n"
        assert "waiting" in fofoca.ok("jobs", *at).out
        assert "n3" in fofoca.ok("nodes", *at).out
        assert "ana" in fofoca.ok("top", *at).out
        assert fofoca.ok("explain", *at, self.work.jobs["waiting"]).out
        fofoca.ok("cancel", *at, fofoca.submit(*at, *SMALL, "--", "sleep", "1000"))

    def check_search(self, node: str) -> None:
        """Assert that an upgraded node finds and counts the jobs of all home nodes, but only for their owner."""
        ana = self.lab.client(node, self.lab.ana)
        other_token = self.lab.fofoca.ok("token", "create", "--user", "noor").out.strip()
        other_user = self.lab.client(node, other_token)
        job_ids = sorted(self.work.jobs.values())
        id_list = ",".join(map(str, job_ids))
        found = ana.search_jobs(ids=id_list, sort="queue").json()
        assert sorted(job["id"] for job in found["jobs"]) == job_ids
        assert other_user.search_jobs(ids=id_list).json()["total"]["jobs"] == 0
        assert ana.get_overview().json()["waits_for"]["dependency"] >= 2
        assert not ana.list_workflows().missing
        assert self.work.jobs["batch"] in {bar["job"] for bar in ana.get_timeline().json()["bars"]}

    def check_backups(self, node: str) -> None:
        """Assert that the command line of the other release saves backups and a snapshot through a node."""
        fofoca = self.lab.old_fofoca if node in self.lab.present else self.lab.fofoca
        at = ("--node-api", self.lab.url(node))
        passphrase = self._directory / "passphrase"
        passphrase.write_text("correct horse")
        file = self._directory / "cluster.backup"
        summary = fofoca.ok("cluster", "backup", *at, file, "--passphrase-file", passphrase, "--json").json
        assert summary["services"] == len(self.objects.before["services"])
        assert len(fofoca.ok("sim", "snapshot", *at).json["nodes"]) == len(NODES)
        if not self._ha:
            assert fofoca.ok("node", "backup", *at, self._directory / "node.backup", "--json").json["node"] == node

    def version(self, node: str) -> dict:
        return self.lab.client(node).get("/v1/cluster/version").json()

    def finish(self) -> None:
        """Assert that the objects work, and that all jobs from before the upgrade succeed at their first attempt."""
        self.objects.use()
        assert self.work.end() == dict.fromkeys(self.work.jobs, "succeeded")
        assert set(self.work.starts().values()) == {1}


@contextmanager
def busy_cluster(code: Path, directory: Path, *, ha: bool) -> Iterator[BusyCluster]:
    name = "u" + os.environ.get("PYTEST_XDIST_WORKER", "main") + str(os.getpid() % 10_000)
    (directory / "links").mkdir()
    lab = MixedLab(name, code, directory / "links")
    try:
        lab.up(*["--protected"] * ha)
        try:
            yield BusyCluster(lab, code, directory, ha)
        finally:
            for node in NODES:  # pytest shows this only after a failure
                print(f"--- {node}", Path(lab.node(node).log).read_text()[-20_000:], sep="\n")
    finally:
        lab.fofoca("lab", "down", timeout_s=120)
    assert lab_leftovers(name) == []
