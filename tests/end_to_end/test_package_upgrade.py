"""Upgrade a running HA cluster from the previous release's package, as docs/operations/upgrade.md describes.

The machines are copies of this one, so the unbundled old package uses its Python, LXC, etcd, restic and Caddy. On
Debian 12, etcd then goes from 3.4 to 3.5. The tests run in order.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.end_to_end import fresh_systems
from tests.end_to_end.booted_copy import BootedCopy
from tests.end_to_end.built_packages import MARKS, built_deb, released_deb
from tests.end_to_end.fresh_systems import (
    SMALL_CONTAINER,
    in_volume,
    wait_for_output,
    wait_for_redundancy,
)

pytestmark = MARKS
SURVIVORS = "pgrep --exact 'etcd|httpd|tail'; pgrep --full '^caddy run'"
BUNDLED_ETCD = "/usr/lib/fofoca/libexec/etcd"
RUNNING_ETCD_VERSION = "/proc/$(pgrep --exact etcd)/exe --version"
PASSPHRASE = "--passphrase-file /root/passphrase"
BATCH_SCRIPT = "echo started; cat gate; srun echo step; squeue --noheader --format=%j"
WAITING_COMMANDS = """mkfifo srun.gate
(srun -J waiting --mem=64M -w n1 cat srun.gate; echo exited $?) >srun.out 2>&1 </dev/null &
(fofoca wait $(squeue --noheader --name=batch --format=%i); echo exited $?) >wait.out 2>&1 </dev/null &"""
START_OWN_AGENT = """
cat >/tmp/own.toml <<END
node = {name = "own", data_dir = "/tmp/own"}
gossip.port = 7999
api.port = 8999
runtime.kind = "process"
END
cd /
setsid /usr/lib/fofoca/bin/python3 -m node.cli agent --config /tmp/own.toml >/tmp/own.log 2>&1 </dev/null &
echo $!
"""
"""A lab of release 0.10 starts its agents by this module's name."""
CLIENT = """
import sys, fofoca
with fofoca.Executor(cpu=0.1, memory="128M") as executor:
    print(executor.submit(lambda: sys.version).result() == sys.version)
"""


class OldCluster(NamedTuple):
    machines: list[BootedCopy]
    running_jobs: list[str]
    held_job: str
    spare: BootedCopy
    python: str


def install(machine: BootedCopy, name: str) -> str:
    return machine.ok(f"dpkg --force-unsafe-io --install /mnt/{name}.deb")


def submit(machine: BootedCopy, arguments: str) -> str:
    return machine.ok(f"fofoca submit {SMALL_CONTAINER} {arguments} 2>/dev/null").strip()


def replace_process(machine: BootedCopy, pattern: str, program: str) -> None:
    """End a process as the upgrade guide describes, and wait until the installed program has replaced it."""
    machine.ok(f"pkill --full '{pattern}'")
    wait_for_output(machine, f"test /proc/$(pgrep --full '{pattern}')/exe -ef {program} && echo replaced", "replaced")


def restart_etcd(machine: BootedCopy) -> None:
    replace_process(machine, "^[^ ]*etcd --data-dir=/var/lib/fofoca/", BUNDLED_ETCD)
    wait_for_redundancy(machine)


@pytest.fixture(scope="module", params=["bundled", "unbundled"])
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[OldCluster]:
    shared = tmp_path_factory.mktemp("packages")
    shutil.copy(released_deb(tmp_path_factory, is_bundled=request.param == "bundled"), shared / "old.deb")
    shutil.copy(built_deb(tmp_path_factory), shared / "new.deb")
    with fresh_systems.connected_machines(tmp_path_factory.mktemp("cluster"), shared, [Path("/")] * 4) as booted:
        *machines, spare = booted
        for machine in machines:
            install(machine, "old")
        fresh_systems.form_cluster(machines)
        first = machines[0]
        first.ok("fofoca cluster version --hold && fofoca ingress set --nodes n1")
        fresh_systems.deploy_web_server(first, "web")
        fresh_systems.wait_for_https(first, "web")
        in_volume(first, "echo saved >/data/file")
        first.ok("fofoca volume backup set data --every never && fofoca volume backup create data")
        held_job = submit(first, "--hold --name held -- echo released")
        first.ok(f"echo a long passphrase >/root/passphrase && fofoca cluster backup {PASSPHRASE} /root/old.backup")
        jobs = [submit(first, f"--constraint node=n{number} -- tail -f /etc/passwd") for number in (1, 2, 3)]
        for job in jobs:
            wait_for_output(first, f"fofoca logs {job}", "root:")
        first.ok("fofoca slurm install /usr/local/bin")
        first.ok("cp -r $(dirname /usr/lib/fofoca/lib/*/site-packages/fofoca) /opt/client")
        first.ok(f"""su - ana -c 'mkfifo gate; sbatch -J batch --mem=128M -w n1 -o out --wrap="{BATCH_SCRIPT}"'""")
        wait_for_output(first, "cat /home/ana/out", "started")
        first.ok(f"su - ana -c '{WAITING_COMMANDS}'")
        wait_for_output(first, "su - ana -c 'squeue --format=%j'", "waiting")
        python = first.ok("realpath /usr/lib/fofoca/bin/python3").strip()
        yield OldCluster(machines, jobs, held_job, spare, python)


def test_node_rolls_back_after_it_has_run_the_bundled_etcd(cluster: OldCluster) -> None:
    machine = cluster.machines[2]
    old_version = machine.ok(RUNNING_ETCD_VERSION)
    agent = machine.ok(START_OWN_AGENT).strip()
    wait_for_output(machine, "cat /tmp/own.log", "ready")
    assert f"process {agent} of root: fofoca agent --config /tmp/own.toml" in install(machine, "new")
    machine.ok(f"kill {agent}")
    restart_etcd(machine)
    machine.ok("systemctl stop fofoca && kill $(pgrep --exact etcd)")
    install(machine, "old")
    machine.ok("systemctl start fofoca")
    wait_for_redundancy(machine)
    assert machine.ok(RUNNING_ETCD_VERSION) == old_version


def test_tasks_etcd_and_caddy_survive_the_upgrade_and_the_removal_of_old_dependencies(cluster: OldCluster) -> None:
    for machine, job in zip(cluster.machines, cluster.running_jobs, strict=True):
        before = machine(SURVIVORS).text
        install(machine, "new")
        machine.ok("dpkg --remove --force-depends lxc liblxc-common etcd-server restic caddy")
        wait_for_redundancy(machine)
        assert machine(SURVIVORS).text == before
        assert machine.ok(f"fofoca exec {job} -- echo inside") == "inside\n"
    cluster.machines[0].ok("fofoca cluster version --release")


def test_old_slurm_launchers_and_running_batch_job_keep_working(cluster: OldCluster) -> None:
    first = cluster.machines[0]
    assert "batch" in first.ok("su - ana -c /usr/local/bin/squeue")
    first.ok("echo opened >/home/ana/gate")
    wait_for_output(first, "cat /home/ana/out", "batch")
    assert first.ok("cat /home/ana/out").startswith("started\nopened\nstep\n")


def test_commands_that_waited_during_the_upgrade_finish(cluster: OldCluster) -> None:
    first = cluster.machines[0]
    first.ok("echo opened >/home/ana/srun.gate")
    for name in ("srun", "wait"):
        wait_for_output(first, f"cat /home/ana/{name}.out", "exited")
        assert first.ok(f"cat /home/ana/{name}.out").endswith("exited 0\n")


def test_function_runs_with_the_python_of_its_client(cluster: OldCluster) -> None:
    first = cluster.machines[0]
    first.ok(f"echo '{CLIENT}' >/home/ana/client.py")
    assert first.ok(f"su - ana -c 'PYTHONPATH=/opt/client {cluster.python} client.py'").endswith("True\n")


def test_bundled_caddy_reloads_and_then_replaces_the_old_one(cluster: OldCluster) -> None:
    first = cluster.machines[0]
    fresh_systems.deploy_web_server(first, "second")
    fresh_systems.wait_for_https(first, "second")
    replace_process(first, "^caddy run --config /var/lib/fofoca/", "/usr/lib/fofoca/libexec/caddy")
    fresh_systems.wait_for_https(first, "web")


def test_bundled_etcd_takes_over_the_data_of_each_member(cluster: OldCluster) -> None:
    for machine in cluster.machines:
        identity = "find /var/lib/fofoca/etcd -name wal -printf '%i %p'"
        before = machine.ok(identity)
        restart_etcd(machine)
        assert machine.ok(identity) == before != "", "the member must not be rebuilt"
    first = cluster.machines[0]
    first.ok("systemctl restart fofoca")
    wait_for_redundancy(first)
    job = cluster.held_job
    assert first.ok(f"fofoca release {job} && fofoca wait {job} && fofoca logs {job}") == "released\n"


def test_old_volume_backup_is_restored_and_continued(cluster: OldCluster) -> None:
    first = cluster.machines[0]
    in_volume(first, "echo overwritten >/data/file")
    first.ok("fofoca volume restore data")
    assert in_volume(first, "cat /data/file") == "saved\n"
    first.ok("fofoca volume backup create data")


def test_old_cluster_backup_is_restored_on_a_new_installation(cluster: OldCluster) -> None:
    files = cluster.machines[0].ok("tar -czC /root old.backup passphrase | base64 --wrap=0")
    for machine in cluster.machines:
        machine.kill()
    spare = cluster.spare
    spare.ok(f"echo {files} | base64 --decode | tar -xzC /root")
    install(spare, "new")
    fresh_systems.fix_errors(spare)
    spare.ok(f"fofoca cluster restore {PASSPHRASE} {fresh_systems.options(4)} /root/old.backup")
    wait_for_output(spare, "fofoca job ls --name held", cluster.held_job)
