"""Set up three emulated hosts by following the installation guide, and keep them working through failures.

n1 is also the file server and the directory server, so n3 is the host that loses power.
"""

import json
import re

import pytest

from tests.end_to_end.transcript import run_transcript
from tests.hosts.conftest import SITE
from tests.hosts.machines import USER, Host, on_each
from tests.hosts.own_state import changes, mount_home
from tests.hosts.usage import GUIDE, deploy_web, final_states, output_of, sbatch, type_from_guide, wait_for_web
from tests.upgrade.released import PREVIOUS

ELEMENTS = 6


def follow_guide(hosts: list[Host]) -> None:
    """Type each command of the guide on the hosts that it names, and compare the output with the guide."""
    first, second, third = hosts
    token = ""

    def type_command(line: str) -> str:
        nonlocal token
        if line.startswith(("apt install", "fofoca node check")):
            return "".join(on_each(hosts, lambda host: type_from_guide(host, line)))
        if line.startswith("fofoca cluster join"):
            second.run(line.replace("TOKEN", token))
            return third.run(line.replace("TOKEN", token))
        output = first.run(line)
        if line.startswith("fofoca cluster create"):
            token = re.search(r"--token (\S+)", output)[1]
        return output

    assert run_transcript(GUIDE, type_command, lambda name, text: None) > 10
    first.run("fofoca slurm install /usr/local/bin")


def wait_until_healthy(hosts: list[Host]) -> None:
    hosts[0].wait_until("test $(fofoca nodes | grep -cw alive) = 3")
    hosts[0].wait_until("fofoca cluster | grep '1 more host can fail'")
    wait_for_web(hosts[0], replicas=3)


def assert_unchanged(hosts: list[Host]) -> None:
    assert on_each(hosts, changes) == [[], [], []]


def held_script(name: str) -> str:
    """Return a script that records its host in the NFS home, and then waits until the file NAME.go exists."""
    return f"echo $SLURMD_NODENAME >>{name}.started; until ls | grep -qx {name}.go; do sleep 5; done"


def assert_mpi_ran_on_two_hosts(output: str) -> None:
    ranks = dict(re.findall(r"rank (\d) of 2 on (\S+): sum 1", output))
    assert ranks.keys() == {"0", "1"}, output
    assert ranks["0"] != ranks["1"]


class TestNewCluster:
    @pytest.fixture(scope="class")
    @staticmethod
    def hosts(boot) -> list[Host]:
        hosts = boot(3)
        follow_guide(hosts)
        return hosts

    def test_mpi_job_runs_from_nfs_home(self, hosts: list[Host]) -> None:
        for name, launcher in (("mpirun", "mpirun"), ("srun", "srun")):
            job = sbatch(hosts[0], name, "--nodes=2", f"{launcher} mpi-sum")
            assert_mpi_ran_on_two_hosts(output_of(hosts[0], name, job))

    def test_directory_users_jobs_finish_after_power_cut(self, hosts: list[Host]) -> None:
        """An array and an MPI job run beside a service. The host that accepted and runs them loses power."""
        first, _, third = hosts
        third.run("fofoca slurm install /usr/local/bin")
        mpi = sbatch(third, "mpi", "--nodes=2 --nodelist=n2,n3", f"{held_script('mpi')}; mpirun mpi-sum")
        first.wait_until("test -s /export/home/ana/mpi.started")
        element = f"{held_script('array')}; id -u >result.$SLURM_ARRAY_TASK_ID"
        array = sbatch(third, "array", f"--array=1-{ELEMENTS}", element)
        first.wait_until("test -s /export/home/ana/array.started")
        third.cut_power()
        first.wait_until("fofoca nodes | grep -E '^n3 +failed'")
        assert first.wait_until("curl --silent --fail --max-time 30 http://192.168.1.11:8088") == "hello\n"
        first.run("touch mpi.go array.go", user=USER)
        third.boot()
        mount_home(third)
        assert_mpi_ran_on_two_hosts(output_of(first, "mpi", mpi))
        assert final_states(first, array) == ["COMPLETED"] * ELEMENTS
        assert first.run("cat result.*", user=USER) == "1234601105\n" * ELEMENTS
        wait_until_healthy(hosts)
        assert_unchanged(hosts)

    def test_work_continues_after_reboot_of_all_hosts(self, hosts: list[Host]) -> None:
        first = hosts[0]
        job = sbatch(first, "reboot", "--nodelist=n2", f"{held_script('reboot')}; echo finished")
        first.wait_until("test -s /export/home/ana/reboot.started")
        on_each(hosts[1:], Host.power_off)
        first.run("touch reboot.go", user=USER)
        first.power_off()  # the file server stops last, as it would at a real site
        on_each(hosts, Host.boot)
        on_each(hosts, mount_home)
        assert output_of(first, "reboot", job).endswith("finished\n")
        wait_until_healthy(hosts)
        assert_unchanged(hosts)


def test_rolling_package_upgrade_keeps_tasks_running(boot) -> None:
    hosts = boot(3, PREVIOUS)
    first = hosts[0]
    on_each(hosts, lambda host: type_from_guide(host, "apt install ./fofoca_*.deb"))
    join = re.search("fofoca cluster join .*", first.run("fofoca cluster create --hosts 2"))[0]
    for host in hosts[1:]:
        host.run(join)
    deploy_web(first, replicas=3)
    waiting = "sh -c 'until [ -e /go ]; do sleep 5; done'"
    job = first.run(f"fofoca submit --image busybox --cpu 100m --constraint node=n2 -- {waiting}").strip()
    first.wait_until(f"fofoca exec {job} -- true")
    servers = on_each(hosts, lambda host: host.attempt("pgrep -f '^httpd'").stdout)
    package = SITE.image.package()
    for host in hosts:
        host.install(package)
        wait_until_healthy(hosts)
    assert re.search(rf"{re.escape(package.name.split('_')[1])} +n1,n2,n3\n", first.run("fofoca nodes --labels"))
    assert on_each(hosts, lambda host: host.attempt("pgrep -f '^httpd'").stdout) == servers
    first.run(f"fofoca exec {job} -- touch /go; fofoca wait {job}")
    (task,) = json.loads(first.run(f"fofoca job {job} --json"))["tasks"]
    assert task["attempt"] == 1
    first.run("fofoca slurm install /usr/local/bin")
    assert output_of(first, "upgraded", sbatch(first, "upgraded", "", "id -un")) == f"{USER}\n"
    assert_unchanged(hosts)
