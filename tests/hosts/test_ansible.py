"""Set up a highly available cluster with the Ansible role, on hosts that have no LXC, etcd or compiler.

n1 and n2 get the .deb. n3 gets the .rpm, and approximates Enterprise Linux with firewalld, NetworkManager, XFS, and a
kernel without PSI or AppArmor. The tests share the hosts and run in the order of this file.
"""

import json
from pathlib import Path

import pytest

from tests.hosts.conftest import RELEASE
from tests.hosts.images import BuildError, current_package, run
from tests.hosts.machines import Host, Site, on_each
from tests.hosts.playbook import KEY, Playbook
from tests.hosts.usage import PAGE, wait_for_web

SMALL = "--image busybox --cpu 100m --memory 32M"
ON_N3 = f"{SMALL} --constraint node=n3"
FETCH = "curl --silent --fail --max-time 30"
SERVER_PID = "pgrep -f '^httpd'"
XFS = """
truncate --size 6G /xfs && mkfs.xfs -q /xfs && mkdir /var/lib/fofoca
echo '/xfs /var/lib/fofoca xfs loop' >>/etc/fstab && mount /var/lib/fofoca
"""


def declare_dependencies(host: Host, directory: Path) -> None:
    """Register the RPM's dependencies, which Debian's packages supply, in the host's empty RPM database."""
    required = run("rpm", "--query", "--requires", "--package", current_package("rpm")).splitlines()
    provides = [f"Provides: {line.split()[0]}" for line in required if not line.startswith(("rpmlib", "config("))]
    header = ["Name: debian", "Version: 1", "Release: 1", "Summary: Debian", "License: none", "BuildArch: noarch"]
    spec = directory / "debian.spec"
    spec.write_text("\n".join([*header, *provides, "%description", "%files", ""]))
    run("rpmbuild", "-bb", "--define", f"_topdir {directory}", spec)
    host.write("debian.rpm", next(directory.glob("RPMS/*/*.rpm")).read_bytes())
    host.run("rpm --install debian.rpm")


@pytest.fixture(scope="module")
def playbook(site: Site, tmp_path_factory: pytest.TempPathFactory) -> Playbook:
    third = site.up(RELEASE, 3, variant="minimal")[2]
    third.run(XFS)
    declare_dependencies(third, tmp_path_factory.mktemp("rpm"))
    playbook = Playbook(site, tmp_path_factory.mktemp("ansible"))
    # With little memory, a task exhausts the node quickly.
    resources = "[resources]\nmemory_bytes = 1073741824"
    playbook.write_variables("host_vars/n3", fofoca_package="fofoca.rpm", fofoca_extra_config=resources)
    return playbook


@pytest.fixture(scope="module")
def hosts(site: Site, playbook: Playbook) -> list[Host]:
    playbook.run("--limit", "n1,n2", "--extra-vars", "fofoca_batch=100%")
    playbook.run("--limit", "n3")
    return site.hosts


@pytest.fixture(scope="module")
def rpm_host(hosts: list[Host]) -> Host:
    return hosts[2]


def test_third_host_makes_the_cluster_highly_available(hosts: list[Host]) -> None:
    hosts[0].wait_until("fofoca cluster | grep '1 more host can fail'")
    for host in hosts:
        assert host.attempt("which lxc-execute etcd cc").stdout == ""
        assert host.run("readlink /proc/$(pgrep -x etcd)/exe").startswith("/usr/lib/fofoca/")
        assert KEY not in host.run("journalctl --no-pager")


def test_second_run_changes_nothing(hosts: list[Host], playbook: Playbook) -> None:
    assert playbook.run("--extra-vars", "fofoca_batch=100%") == {"n1": 0, "n2": 0, "n3": 0}


def test_role_refuses_another_key(hosts: list[Host], playbook: Playbook) -> None:
    with pytest.raises(BuildError, match="has another key"):
        playbook.run("--extra-vars", f"fofoca_cluster_key={KEY.lower()}")
    assert hosts[0].run("cat /etc/fofoca/cluster.key") == f"{KEY}\n"


def test_apparmor_confines_containers_without_the_profiles_of_lxc(hosts: list[Host]) -> None:
    profile = hosts[0].run(f"fofoca run --quiet {SMALL} --constraint node=n2 -- cat /proc/self/attr/current")
    assert profile == "fofoca-container (enforce)\n"


@pytest.mark.parametrize(("pool", "nodes"), [("batch", {"n1", "n2"}), ("bigmem", {"n3"})])
def test_batch_script_runs_in_the_partition_of_a_label(hosts: list[Host], pool: str, nodes: set[str]) -> None:
    hosts[0].run(f"fofoca settings set partition/{pool} constraints=pool={pool}")
    options = f"--wait --mem=200M --partition={pool} --nodes={len(nodes)} --output={pool}.out"
    hosts[0].run(f"sbatch {options} --wrap 'srun printenv SLURMD_NODENAME'", user="ana")
    outputs = on_each(hosts, lambda host: host.attempt(f"cat /home/ana/{pool}.out").stdout)
    assert set("".join(outputs).split()) == nodes


def test_rpm_host_passes_host_check(rpm_host: Host) -> None:
    assert rpm_host.run("stat -f -c %T /var/lib/fofoca") == "xfs\n"
    findings = {row["name"]: row["severity"] for row in json.loads(rpm_host.run("fofoca node check --json"))}
    passed = {name for name, severity in findings.items() if severity == "ok"}
    assert passed >= {"test container", "test volume", "network rules", "managed etcd", "image layers"}
    assert passed >= {"firewall, input", "firewall, forward", "firewall, nodes"}
    assert findings["pressure (PSI)"] == "note"


def test_firewalld_rejects_other_ports(hosts: list[Host], rpm_host: Host) -> None:
    assert "No route to host" in hosts[0].attempt(f"bash -c ': </dev/tcp/{rpm_host.address}/9000'").stderr


def test_service_is_reachable_before_and_after_firewalld_reload(hosts: list[Host], rpm_host: Host) -> None:
    first = hosts[0]
    first.run(f"fofoca service deploy web --detach {ON_N3} -p 8088:8080 -- {PAGE}")
    wait_for_web(first)
    for command in ("--state", "--reload"):
        rpm_host.run(f"firewall-cmd {command}")
        assert first.run(f"{FETCH} http://{rpm_host.address}:8088") == "hello\n"
        for node in ("n1", "n3"):
            fetch = f"fofoca run --quiet {SMALL} --constraint node={node} -- wget -qO- http://web.fofoca:8080"
            assert first.run(fetch) == "hello\n"


def test_network_manager_leaves_the_interfaces_alone(hosts: list[Host], rpm_host: Host) -> None:
    for command in ("is-active", "restart"):
        rpm_host.run(f"systemctl {command} NetworkManager && nm-online --quiet --wait-for-startup")
        states = dict(line.split(":") for line in rpm_host.run("nmcli --terse -f DEVICE,STATE device").splitlines())
        assert states["fofoca0"] == states["fofoca-hidden"] == "unmanaged"
        assert len([name for name, state in states.items() if name != "lo" and state != "unmanaged"]) == 1, states
    assert rpm_host.run("cat /sys/class/net/fofoca-hidden/operstate") == "down\n"
    assert hosts[0].run(f"{FETCH} http://{rpm_host.address}:8088") == "hello\n"


def test_volume_on_xfs_keeps_its_files(rpm_host: Host) -> None:
    rpm_host.run("fofoca settings set volumes/all size_max=1G")
    rpm_host.wait_until("fofoca volume create data --node n3")
    rpm_host.run(f"fofoca run {SMALL} --volume data:/d -- sh -c 'echo kept >/d/note'")
    assert rpm_host.run(f"fofoca run --quiet {SMALL} --volume data:/d -- cat /d/note") == "kept\n"


def test_memory_guard_works_without_psi(rpm_host: Host) -> None:
    server = rpm_host.run(SERVER_PID)
    bomb = rpm_host.attempt(
        f"fofoca run {ON_N3} --limit-memory 8G --attempts 1 -- dd if=/dev/zero of=/dev/null bs=2000M count=1"
    )
    assert "out of memory" in bomb.stderr
    assert rpm_host.run(SERVER_PID) == server


def test_missing_pressure_is_not_shown_as_zero(rpm_host: Host) -> None:
    pressure = {node["name"]: node["pressure"] for node in json.loads(rpm_host.run("fofoca node ls --json"))}
    assert "memory" in pressure["n1"]
    assert pressure["n3"] == {}


def test_role_upgrades_a_host_and_changes_its_labels(hosts: list[Host], playbook: Playbook) -> None:
    second = hosts[1]
    job = second.run(f"fofoca submit {SMALL} --constraint node=n2 -- {PAGE}").strip()
    server = second.wait_until(SERVER_PID)
    version = second.run("dpkg-query --show fofoca")
    # Recording a lower version saves building a second package.
    second.run("sed -i '/^Package: fofoca$/,/^$/s/^Version: .*/&~1/' /var/lib/dpkg/status")
    playbook.write_variables("host_vars/n2", fofoca_labels={"pool": "batch", "rack": 7})
    playbook.run("--limit", "n2")
    assert second.run("dpkg-query --show fofoca") == version
    assert second.run(SERVER_PID) == server
    second.run(f"fofoca cancel {job} && fofoca run {SMALL} --constraint rack=7 -- true")


def test_rpm_upgrade_restarts_only_the_agent(rpm_host: Host) -> None:
    """A reinstallation runs the same scripts with the same arguments as an upgrade."""
    agent_pid = "systemctl is-active --quiet fofoca && systemctl show --property MainPID fofoca"
    agent = rpm_host.run(agent_pid)
    server = rpm_host.run(SERVER_PID)
    rpm_host.run("rpm --reinstall /var/cache/fofoca.rpm")
    assert rpm_host.run(agent_pid) != agent
    rpm_host.wait_until("fofoca cluster | grep '1 more host can fail'")
    assert rpm_host.run("fofoca exec web -- cat /tmp/index.html") == "hello\n"
    assert rpm_host.run(SERVER_PID) == server


def test_rpm_erase_stops_everything_and_keeps_the_data(rpm_host: Host) -> None:
    rpm_host.run("rpm --erase fofoca")
    assert rpm_host.attempt("ps -eo args | grep -E '[f]ofoca|^httpd|[e]tcd '").stdout == ""
    assert "fofoca" not in rpm_host.run("ls /usr/lib /usr/bin; ip link; nft list tables; find /etc/systemd")
    assert rpm_host.run("find /var/lib/fofoca/volumes -name note -exec cat {} +") == "kept\n"
    assert rpm_host.run("cat /etc/fofoca/cluster.key") == f"{KEY}\n"
