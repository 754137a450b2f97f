"""`make packages` builds a package whose installation, upgrade, removal and purge preserve the operator's changes."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from node.base.version import version
from tests.end_to_end.booted_copy import BootedCopy
from tests.end_to_end.built_packages import MARKS, built_deb
from tests.upgrade import released

ROOT = released.REPOSITORY
START_AGENT_MANUALLY = """
mkdir -p /tmp/own
cat >/tmp/own/agent.toml <<END
[node]
name = "own"
data_dir = "/tmp/own/data"
[gossip]
port = 7999
[api]
port = 8999
[runtime]
kind = "process"
END
setsid fofoca agent --config /tmp/own/agent.toml >/tmp/own/log 2>&1 </dev/null &
echo $! >/tmp/own/pid
until grep -q ready /tmp/own/log; do sleep 0.1; done
"""
CONFIGURE = """
mkdir -m 750 /etc/fofoca && cd /etc/fofoca && umask 077
head --bytes 32 /dev/urandom | base64 >cluster.key
printf '[cluster]\\nkey_file = "/etc/fofoca/cluster.key"\\n[runtime]\\nkind = "process"\\n' >agent.toml
"""
"""The copy can run no containers. test_bundled_package.py tests the configuration that the package creates."""
OPERATORS_ETCD = """
printf '[Service]\\nExecStart=/bin/sleep infinity\\n[Install]\\nWantedBy=multi-user.target\\n' \\
    >/etc/systemd/system/etcd.service
systemctl daemon-reload; systemctl enable --now --quiet etcd
"""
ETCD_STATE = "systemctl is-enabled etcd; systemctl is-active etcd"
pytestmark = MARKS


class Packages(NamedTuple):
    """Three versions of the package, each a file in one directory. `former` has the released maintainer scripts."""

    directory: Path
    former: str
    present: str
    newer: str


def version_of(tree: Path) -> str:
    return re.search("(?m)^Version: (.*)", (tree / "DEBIAN" / "control").read_text())[1]


def repack(tree: Path, version: str, directory: Path) -> str:
    """Build a package from an unpacked tree under a new version, and return that version."""
    control = tree / "DEBIAN" / "control"
    control.write_text(re.sub("(?m)^Version: .*", f"Version: {version}", control.read_text()))
    path = directory / f"{version}.deb"  # uncompressed, because compression is the slowest step
    subprocess.run(["dpkg-deb", "--root-owner-group", "-Znone", "--build", tree, path], check=True, capture_output=True)
    return version


def with_released_scripts(tree: Path) -> None:
    """Replace the tree's maintainer scripts with the released ones, which let dpkg manage the configuration file."""
    for path in (tree / "DEBIAN").iterdir():
        if path.name != "control":
            path.unlink()
    for name in ("postinst", "prerm", "postrm", "agent.toml"):
        shown = ["git", "-C", ROOT, "show", f"{released.COMMITS[1]}:packaging/deb/{name}"]
        path = tree / ("etc/fofoca" if name == "agent.toml" else "DEBIAN") / name
        path.write_bytes(subprocess.run(shown, check=True, capture_output=True).stdout)
        path.chmod(0o640 if name == "agent.toml" else 0o755)
    (tree / "DEBIAN" / "conffiles").write_text("/etc/fofoca/agent.toml\n")


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the package and return its unpacked contents."""
    directory = tmp_path_factory.mktemp("package")
    package = built_deb(tmp_path_factory)
    subprocess.run(["dpkg-deb", "--raw-extract", package, directory / "tree"], check=True)
    return directory / "tree"


@pytest.fixture(scope="module")
def packages(tree: Path, tmp_path_factory: pytest.TempPathFactory) -> Packages:
    directory = tmp_path_factory.mktemp("packages")
    version = version_of(tree)
    newer = repack(tree, f"{version}.1", directory)
    present = repack(tree, version, directory)
    with_released_scripts(tree)
    return Packages(directory, repack(tree, "0.1.0", directory), present, newer)


@pytest.fixture(scope="module")
def host(packages: Packages, tmp_path_factory: pytest.TempPathFactory) -> Iterator[BootedCopy]:
    directory = tmp_path_factory.mktemp("host")
    host = BootedCopy(directory, f"fofoca-package-{os.getpid()}", packages.directory)
    try:
        host.boot()
        host.ok(CONFIGURE)
        yield host
    finally:
        host.kill()
        shutil.rmtree(directory)


def install(host: BootedCopy, version: str, *options: str) -> str:
    words = " ".join(("--force-unsafe-io", "--force-downgrade", *options))
    return host.ok(f"dpkg {words} --install /mnt/{version}.deb")


def upgrade(host: BootedCopy, packages: Packages) -> str:
    """Install a different version. The maintainer scripts treat upgrades and downgrades alike."""
    installed_version = host("dpkg-query --show --showformat '${Version}' fofoca").text
    return install(host, packages.present if installed_version == packages.newer else packages.newer)


def state(host: BootedCopy) -> str:
    return " ".join(host("systemctl is-enabled fofoca; systemctl is-active fofoca").text.split())


def test_prepare_host_leaves_an_operators_etcd_enabled(host: BootedCopy, packages: Packages) -> None:
    """The operator's etcd is not on the PATH, so the script installs Debian's. The copy has no network for apt-get."""
    shutil.copy(ROOT / "tools" / "prepare-host", packages.directory)
    host.ok(f"rm -f /usr/bin/etcd; mkdir -p /tmp/bin; ln -sf /bin/true /tmp/bin/apt-get; {OPERATORS_ETCD}")
    assert "etcd-server" in host.ok("PATH=/tmp/bin:$PATH /mnt/prepare-host")
    assert host(ETCD_STATE).text.split() == ["enabled", "active"]


@pytest.fixture
def node(host: BootedCopy, packages: Packages) -> BootedCopy:
    """Return a host with the package installed and its agent enabled and running."""
    if host("fofoca version").code != 0:
        install(host, packages.present)
    host.ok("systemctl enable --now --quiet fofoca")
    return host


def test_packaged_documentation_has_no_broken_links(tree: Path) -> None:
    pages = tree / "usr/share/doc/fofoca"
    links = [
        page.parent / target
        for page in (pages / "README.md", *(pages / "docs").rglob("*.md"))
        for target in re.findall(r"\]\(([^)#\s:]+)[^):]*\)", page.read_text())
    ]
    assert len(links) > 100
    assert [str(link) for link in links if not link.exists()] == []


def test_installed_package_runs_job_and_can_be_upgraded(host: BootedCopy, packages: Packages) -> None:
    host.ok(f"apt-get install --yes --no-install-recommends /mnt/{packages.present}.deb")
    assert state(host) == "enabled active"
    assert packages.present.startswith(version())
    assert host.ok("fofoca version") == f"fofoca {packages.present}\n"
    assert host.ok("fofoca run -- echo hello 2>/dev/null") == "hello\n"
    assert "1 upgraded" in host.ok(f"apt-get install --dry-run /mnt/{packages.newer}.deb")


def test_upgrade_preserves_tasks_and_manual_configuration(node: BootedCopy, packages: Packages) -> None:
    node.ok("echo '# by hand' >>/etc/fofoca/agent.toml")
    job = node.ok("fofoca submit -- sleep 1000 2>/dev/null").strip()
    node.ok("until pgrep -f '[s]leep 1000' >/tmp/task; do sleep 0.1; done")
    upgrade(node, packages)
    assert (state(node), node.ok("tail -n 1 /etc/fofoca/agent.toml")) == ("enabled active", "# by hand\n")
    node.ok("pgrep -f '[s]leep 1000' | diff - /tmp/task")
    node.ok(f"fofoca job cancel {job}")


def test_upgrade_leaves_agent_stopped_or_disabled(node: BootedCopy, packages: Packages) -> None:
    node.ok("systemctl disable fofoca")
    upgrade(node, packages)
    assert state(node) == "disabled active"
    node.ok("systemctl enable fofoca; systemctl stop fofoca")
    upgrade(node, packages)
    assert state(node) == "enabled inactive"


def test_upgrade_from_released_package_preserves_service_state_and_config(node: BootedCopy, packages: Packages) -> None:
    """The released package enabled its agent on every installation, and let dpkg manage its configuration file."""
    install(node, packages.former, "--force-confold")
    node.ok("systemctl disable --now fofoca; echo '# by hand' >>/etc/fofoca/agent.toml")
    install(node, packages.newer)
    assert (state(node), node.ok("tail -n 1 /etc/fofoca/agent.toml")) == ("disabled inactive", "# by hand\n")


def test_removal_lists_agents_not_started_by_systemd(node: BootedCopy, packages: Packages) -> None:
    node.ok(START_AGENT_MANUALLY)
    assert "still run the former version" in upgrade(node, packages)
    refused = node("dpkg --remove fofoca")
    assert refused.code != 0
    assert re.search(r"process \d+ of root: fofoca agent --config /tmp/own/agent.toml", refused.text), refused.text
    assert "then remove it again" in refused.text
    assert state(node) == "enabled active"
    node.ok("kill $(cat /tmp/own/pid); while kill -0 $(cat /tmp/own/pid); do sleep 0.1; done")


def test_removal_with_invalid_configuration_changes_nothing(node: BootedCopy) -> None:
    node.ok("cp /etc/fofoca/agent.toml /tmp/sound; echo 'unknown = 3' >>/etc/fofoca/agent.toml")
    refused = node("dpkg --remove fofoca")
    node.ok("cp /tmp/sound /etc/fofoca/agent.toml")
    assert (refused.code, "There is no such setting" in refused.text) == (1, True), refused.text
    assert state(node) == "enabled active"


def test_removal_succeeds_without_a_working_python(node: BootedCopy) -> None:
    node.ok("ln -sf /bin/false /usr/lib/fofoca/bin/python3")
    assert "its Python no longer runs" in node.ok("dpkg --remove fofoca")
    assert node("systemctl is-active fofoca").code != 0
    node.ok("test -s /etc/fofoca/cluster.key && test -s /var/lib/fofoca/ledger.db")


def test_removal_stops_containers_and_purge_spares_data_in_use(node: BootedCopy) -> None:
    node.ok("fofoca submit -- sleep 4321; until pgrep -f '[s]leep 4321'; do sleep 0.1; done")
    node.ok("dpkg --remove fofoca")
    assert node("pgrep -f '[s]leep 4321'").text == ""
    data_exists = "test -s /etc/fofoca/cluster.key && test -s /var/lib/fofoca/ledger.db"
    refused = node(f"{data_exists} && flock /var/lib/fofoca/ledger.db.lock dpkg --purge fofoca")
    assert (refused.code, "uses /var/lib/fofoca" in refused.text) == (1, True), refused.text
    node.ok(f"{data_exists} && dpkg --purge fofoca")
    of_other_tests = "-path '/var/lib/fofoca-lab*' -prune -o -path '/var/lib/fofoca-bench.*' -prune"
    left = node(f"find /etc /run /var/lib /usr/lib {of_other_tests} -o -name '*fofoca*' -print").text
    assert left in ("", "/var/lib/fofoca\n")
    assert node("ls -A /var/lib/fofoca 2>/dev/null").text in ("", "snapshots\n")
