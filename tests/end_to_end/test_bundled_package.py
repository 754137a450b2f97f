"""One build forms a cluster of three distributions, each of which installs another format.

The machines have no Python, LXC, etcd or compiler. They share this machine's kernel. The tests run in order.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.end_to_end import fresh_systems
from tests.end_to_end.booted_copy import BootedCopy
from tests.end_to_end.built_packages import MARKS, built_deb, built_packages, run
from tests.end_to_end.fresh_systems import SMALL_CONTAINER, executable_of, in_volume, wait_for_output

pytestmark = MARKS
PYTHON = "/usr/lib/fofoca/bin/python3"
INSTALL_DEB = "dpkg --force-unsafe-io --install /mnt/*.deb"
INSTALL_RPM = "rpm --upgrade --replacepkgs --nodeps /mnt/*.rpm"
INSTALL_TARBALL = "cd /var/tmp && umask 077 && tar --no-same-permissions -xf /mnt/*.tar.gz && fofoca-*/install"
NSS_MODULE = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <nss.h>
#include <pwd.h>

void OpenSSL_version(void);

/* Returns an account whose comment is the path of the OpenSSL that this module has received. */
enum nss_status _nss_probe_getpwnam_r(char *name, struct passwd *result) {
    Dl_info library;
    dladdr(OpenSSL_version, &library);
    *result = (struct passwd){name, "x", 5000, 5000, (char *)library.dli_fname, "/", "/bin/false"};
    return NSS_STATUS_SUCCESS;
}
"""
HANDSHAKE = """
import socket
from fofoca.transport.trust import client_tls_context
client_tls_context().wrap_socket(socket.create_connection(("127.0.0.1", 443)), server_hostname="web.example")
"""
TRUST_ON_DEBIAN = "cp /tmp/ca.crt /usr/local/share/ca-certificates && update-ca-certificates"
TRUST_ON_EL = "install -D /tmp/ca.crt /etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"


class System(NamedTuple):
    glibc: str
    install: str
    remove: str
    trust: str
    pam_directory: str


DEBIAN_PAM = "/usr/lib/x86_64-linux-gnu/security"
SYSTEMS = {
    "n1": System("2.36", INSTALL_DEB, "dpkg --remove fofoca", TRUST_ON_DEBIAN, DEBIAN_PAM),
    "n2": System("2.41", INSTALL_TARBALL, "/usr/lib/fofoca/uninstall", TRUST_ON_DEBIAN, DEBIAN_PAM),
    "n3": System("2.34", INSTALL_RPM, "rpm --erase fofoca", TRUST_ON_EL, "/usr/lib64/security"),
}
Cluster = dict[str, BootedCopy]
on_each_node = pytest.mark.parametrize("node", SYSTEMS, ids=("debian12-deb", "debian13-tarball", "el9-rpm"))


def test_old_glibc_is_refused_with_the_reason(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    roots = [fresh_systems.debian(tmp_path_factory, 11)]
    with fresh_systems.connected_machines(tmp_path, built_packages(tmp_path_factory), roots) as (machine,):
        for install in (INSTALL_DEB, INSTALL_RPM, INSTALL_TARBALL):
            refused = machine(install)
            assert refused.code != 0
            assert re.search("has glibc 2.31.*EL 8 is not supported, because", refused.text), refused.text
            machine.ok("test ! -e /usr/lib/fofoca")


def test_image_has_an_enabled_agent_and_no_generated_key(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    roots = [fresh_systems.debian(tmp_path_factory, 12), fresh_systems.with_el9_glibc(tmp_path_factory)]
    with fresh_systems.connected_machines(tmp_path, built_packages(tmp_path_factory), roots) as (debian, el9):
        for machine, install in ((debian, INSTALL_TARBALL), (el9, INSTALL_RPM), (debian, INSTALL_DEB)):
            # As in a chroot, the scripts find no running systemd.
            machine.ok(f"unshare --mount sh -c 'mount -t tmpfs tmpfs /run && {install}'")
            assert machine.ok("cat /etc/fofoca/cluster.key") == "# Fofoca generates a key here at its first use.\n"
            assert machine.ok("ls -A /var/lib/fofoca; systemctl is-enabled fofoca") == "enabled\n"
            if install == INSTALL_TARBALL:
                machine.ok("/usr/lib/fofoca/uninstall --purge && test ! -e /etc/fofoca")


def test_package_lists_versions_and_has_licences_and_sources(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    run("dpkg-deb", "--extract", built_deb(tmp_path_factory), tmp_path)
    licences = tmp_path / "usr/share/licenses/fofoca"
    versions = dict(line.split()[:2] for line in (licences / "VERSIONS").read_text().splitlines())
    for name in (
        "busybox-static",
        "caddy",
        "etcd-server",
        "hwloc",
        "libpmix",
        "lxc",
        "musl",
        "openssl",
        "python",
        "restic",
    ):
        assert name in versions
        assert any(path.is_file() and path.name != "VERSION" for path in (licences / name).rglob("*")), name
    assert "gRPC authors" in (licences / "etcd-server/libraries/golang-google-grpc-dev").read_text()
    assert "MPL" in (licences / "caddy/libraries/golang-github-go-sql-driver-mysql-dev").read_text()
    for name in ("caddy", "etcd-server", "restic"):
        linked = (licences / name / "libraries/SOURCES").read_text().splitlines()
        notices = [path for path in (licences / name / "libraries").glob("[a-z]*") if "NOTICE" not in path.name]
        assert len(notices) == len(linked), name
    assert versions["etcd-server"].startswith("3.5."), "only 3.5 opens the data of Debian 12's etcd"
    sources = run("tar", "--list", "--file", *built_packages(tmp_path_factory).glob("*-sources.tar"))
    assert set(re.findall(r"/(\w+)_.*\.orig\.tar", sources)) == {"busybox", "glibc", "hwloc", "lxc"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    roots = [fresh_systems.debian(tmp_path_factory, release) for release in (12, 13)]
    roots.append(fresh_systems.with_el9_glibc(tmp_path_factory))
    directory = tmp_path_factory.mktemp("cluster")
    with fresh_systems.connected_machines(directory, built_packages(tmp_path_factory), roots) as machines:
        for machine, system in zip(machines, SYSTEMS.values(), strict=True):
            assert machine.ok("getconf GNU_LIBC_VERSION") == f"glibc {system.glibc}\n"
            machine.ok(system.install)
            assert machine("which python3 lxc-execute etcd restic caddy busybox cc").text == ""
        fresh_systems.form_cluster(machines)
        yield dict(zip(SYSTEMS, machines, strict=True))


@on_each_node
def test_only_root_can_change_the_installed_files(cluster: Cluster, node: str) -> None:
    assert cluster[node].ok("find /usr -path '*fofoca*' ! -type l -perm /022") == ""


def test_dpkg_reports_exactly_the_changed_file(cluster: Cluster) -> None:
    changed = "/usr/share/doc/fofoca/copyright"
    cluster["n1"].ok(f"test -s {changed} && echo >>{changed}")
    assert cluster["n1"]("dpkg --verify fofoca").text.split()[1:] == [changed]


def start_sleeper(machine: BootedCopy, node: str) -> str:
    job = machine.ok(f"fofoca submit {SMALL_CONTAINER} --constraint node={node} -- sleep 9999 2>/dev/null").strip()
    wait_for_output(machine, f"fofoca exec {job} -- expr 6 '*' 7 '*' 1111", "46662")
    return job


@on_each_node
def test_container_runs_with_seccomp_and_mapped_root(cluster: Cluster, node: str) -> None:
    command = "cat /proc/self/status /proc/self/uid_map /proc/self/environ"
    output = cluster[node].ok(f"fofoca run {SMALL_CONTAINER} --constraint node={node} -- {command}")
    assert "Seccomp:\t2" in output
    assert re.search(r"(?m)^ +0 19\d{8} ", output)
    assert "/usr/lib/fofoca" not in output


@on_each_node
def test_batch_job_runs_without_bundled_paths_or_libraries(cluster: Cluster, node: str) -> None:
    machine = cluster[node]
    machine.ok("fofoca slurm install /usr/local/bin")
    script = "srun id -un; env; srun env; cat /proc/self/maps"
    machine.ok(f"""su - ana -c 'sbatch --wait --mem=64M --nodelist={node} --output=out --wrap="{script}"'""")
    output = machine.ok("cat /home/ana/out")
    assert output.startswith("ana\n")
    assert "libc.so.6" in output
    assert re.findall(r"(?m)^.*/usr/lib/fofoca.*|^(?:LD_|PYTHON(?!UNBUFFERED)|SSL_).*", output) == []


@on_each_node
def test_bundled_pmix_library_serves_a_step(cluster: Cluster, node: str) -> None:
    machine = cluster[node]
    machine.ok("fofoca slurm install /usr/local/bin")
    assert machine.ok(f"su - ana -c 'srun --mem=64M --nodelist={node} --mpi=pmix printenv PMIX_RANK'").strip() == "0"


@on_each_node
def test_pam_module_needs_only_the_hosts_libc(cluster: Cluster, node: str) -> None:
    output = cluster[node].ok(f"/lib64/ld-linux-x86-64.so.2 --list {SYSTEMS[node].pam_directory}/pam_fofoca.so")
    assert re.findall(r"=> (\S+)", output) == ["/lib/x86_64-linux-gnu/libc.so.6"]


@pytest.mark.parametrize("imports", ["pwd", "pwd, ssl"])
def test_nss_module_gets_the_hosts_openssl(cluster: Cluster, tmp_path: Path, imports: str) -> None:
    (tmp_path / "probe.c").write_text(NSS_MODULE)
    run("cc", "-shared", "-fPIC", "-o", tmp_path / "probe", tmp_path / "probe.c", "-l:libcrypto.so.3")
    machine = cluster["n2"]
    machine.ok(f"echo {run('base64', '--wrap=0', tmp_path / 'probe')} | base64 --decode >/usr/lib/libnss_probe.so.2")
    machine.ok("sed -i.saved 's/^passwd:.*/& probe/' /etc/nsswitch.conf")
    output = machine(f"""{PYTHON} -c 'import {imports}; print(pwd.getpwnam("probe").pw_gecos)'""").text
    machine.ok("mv /etc/nsswitch.conf.saved /etc/nsswitch.conf")
    assert output == "/lib/x86_64-linux-gnu/libcrypto.so.3\n"


def test_bundled_restic_restores_a_volume(cluster: Cluster) -> None:
    machine = cluster["n3"]
    in_volume(machine, "echo saved >/data/file")
    machine.ok("fofoca volume backup set data --every never && fofoca volume backup create data")
    in_volume(machine, "echo overwritten >/data/file")
    machine.ok("fofoca volume restore data")
    assert in_volume(machine, "cat /data/file") == "saved\n"


def test_bundled_caddy_serves_https_and_python_trusts_the_hosts_authorities(cluster: Cluster) -> None:
    cluster["n1"].ok("fofoca ingress set --nodes n1,n2,n3")
    fresh_systems.deploy_web_server(cluster["n1"], "web")
    for node, machine in cluster.items():
        fresh_systems.wait_for_https(machine, "web")
        machine.ok("pgrep --uid fofoca-ingress --exact caddy")
        assert "CERTIFICATE_VERIFY_FAILED" in machine(f"{PYTHON} -c '{HANDSHAKE}'").text
        machine.ok(f"{SYSTEMS[node].trust} && {PYTHON} -c '{HANDSHAKE}'")


def test_bundled_caddy_offers_post_quantum_key_exchange(cluster: Cluster) -> None:
    client = "openssl s_client -brief -groups X25519MLKEM768 -servername web.example 127.0.0.1:443 </dev/null 2>&1"
    assert "X25519MLKEM768" in cluster["n2"].ok(client)


def test_formats_do_not_overwrite_each_other(cluster: Cluster) -> None:
    assert "belongs to another installation" in cluster["n1"](INSTALL_TARBALL).text
    assert "the tarball is installed" in cluster["n2"](INSTALL_DEB).text


@on_each_node
def test_reinstallation_restarts_only_the_agent(cluster: Cluster, node: str) -> None:
    machine = cluster[node]
    job = start_sleeper(machine, node)
    assert executable_of(machine, "etcd") == "/usr/lib/fofoca/libexec/etcd"
    survivors = machine.ok("pgrep --exact 'etcd|sleep'")
    agent = machine.ok("systemctl show --property MainPID fofoca")
    if SYSTEMS[node].install == INSTALL_TARBALL:
        machine.ok("cd /usr/lib/fofoca && touch obsolete && echo $PWD/obsolete >>installed-files")
    machine.ok(SYSTEMS[node].install)
    fresh_systems.wait_for_redundancy(machine)
    assert machine.ok("systemctl show --property MainPID fofoca") != agent
    assert machine.ok("pgrep --exact 'etcd|sleep'") == survivors
    machine.ok(f"fofoca exec {job} -- true && test ! -e /usr/lib/fofoca/obsolete")


def test_job_survives_while_its_home_node_and_etcd_member_are_down(cluster: Cluster) -> None:
    job = cluster["n1"].ok(f"fofoca submit --hold {SMALL_CONTAINER} -- echo survived 2>/dev/null").strip()
    cluster["n1"].ok("ip link set eth0 down")
    wait_for_output(cluster["n3"], "fofoca node ls", "manages the records")
    assert "survived" in cluster["n3"].ok(f"fofoca release {job} && fofoca wait {job} && fofoca logs {job}")
    cluster["n1"].ok("ip link set eth0 up")
    fresh_systems.wait_for_redundancy(cluster["n1"])


@on_each_node
def test_removal_stops_all_programs_and_keeps_the_key(cluster: Cluster, node: str) -> None:
    machine = cluster[node]
    machine.ok(SYSTEMS[node].remove)
    assert machine("pgrep --list-name --exact 'caddy|etcd|fofoca|lxc-execute|python3|sleep' 2>/dev/null").text == ""
    assert machine.ok("find /usr -name '*fofoca*' ! -path '/usr/local/*'") == ""
    machine.ok("test -s /etc/fofoca/cluster.key")
