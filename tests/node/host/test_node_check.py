"""Tests for the findings of `fofoca node check` on fake hosts, each of which is a directory tree."""

import re
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import pytest

from node.host.preflight import checks, lxc_release, sysctls
from node.host.preflight.checks import Finding, Severity
from node.host.preflight.host_view import HostView
from node.host.privileges import REGULAR_USER, Privileges

PROGRAMS = frozenset({"lxc-execute", "ip", "unshare", "nft", "tc", "mkfs.ext4", "cc"})
FILES = {
    "proc/self/ns/user": "",
    "proc/sys/kernel/seccomp/actions_avail": "kill errno",
    "proc/filesystems": "nodev\tproc\nnodev\toverlay\n",
    "proc/self/mounts": "/dev/sda1 / ext4 rw,relatime 0 0\nlxcfs /var/lib/lxcfs fuse.lxcfs rw 0 0",
    "proc/pressure/memory": "",
    "proc/swaps": "Filename Type Size Used Priority\n/dev/zram0 partition 1024 0 100\n",
    "sys/fs/cgroup/cgroup.controllers": "cpuset cpu io memory hugetlb pids",
    "sys/module/apparmor/parameters/enabled": "N",
    "sys/fs/selinux/enforce": "1",
    "sys/kernel/kexec_crash_loaded": "1",
    "dev/loop-control": "",
    "var/lib/x": "",
}


@pytest.fixture
def host(tmp_path: Path) -> HostView:
    """A fake host that passes every check."""
    for path, text in FILES.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
    for setting in sysctls.SETTINGS:
        path = tmp_path / "proc/sys" / setting.name.replace(".", "/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(setting.recommended + "\n")
    return HostView(
        tmp_path,
        PROGRAMS,
        privileges=Privileges(is_root=True),
        release="6.1.0-13-amd64",
        lxc="5.0.2",
        selinux_context="u:r:t:s0",
    )


def findings_of(host: HostView) -> dict[str, Finding]:
    return {finding.name: finding for finding in (*checks.check_host(host), *sysctls.check_sysctls(host))}


def failed_checks(host: HostView) -> set[str]:
    return {name for name, finding in findings_of(host).items() if finding.severity is not Severity.OK}


def test_healthy_host_passes_all_checks(host: HostView) -> None:
    assert failed_checks(host) - {"disk space", "inodes"} == set()
    assert (
        checks.worst_severity(
            finding for finding in findings_of(host).values() if not finding.name.endswith(("disk space", "on disk"))
        )
        is Severity.OK
    )


def test_every_problem_has_explanation_and_fix(tmp_path: Path) -> None:
    bare = findings_of(
        HostView(tmp_path, frozenset(), privileges=REGULAR_USER, release="4.19.0", has_mount_setattr=False)
    )
    for finding in bare.values():
        assert (finding.severity is Severity.OK) == (finding.fix == "" and finding.meaning == ""), finding
    assert checks.worst_severity(bare.values()) is Severity.ERROR
    for name in (
        "root",
        "Linux",
        "lxc-execute",
        "user namespaces",
        "seccomp filters",
        "cgroup layout",
        "cgroup memory",
    ):
        assert bare[name].severity is Severity.ERROR, name


@pytest.mark.parametrize(
    ("version", "v1", "severity", "said"),
    [
        ("4.0.12", False, Severity.ERROR, "5.0 or newer"),
        ("5.0.2", True, Severity.OK, ""),
        ("6.0.4", True, Severity.OK, ""),
        ("7.0.1", False, Severity.OK, ""),
        ("7.0.1", True, Severity.ERROR, "does not support cgroup v1"),
        ("", True, Severity.OK, ""),
    ],
)
def test_incompatible_lxc_versions_are_reported(
    host: HostView, version: str, v1: bool, severity: Severity, said: str
) -> None:
    if v1:
        (host.root / "sys/fs/cgroup/cgroup.controllers").unlink()
        (host.root / "sys/fs/cgroup/memory").mkdir()
        (host.root / "sys/fs/cgroup/memory/tasks").write_text("")
    finding = findings_of(replace(host, lxc=version))["LXC"]
    assert (finding.severity, said in finding.meaning + finding.fix) == (severity, True)
    assert (lxc_release.incompatibility(version, v1=v1) is None) == (severity is Severity.OK)


def test_kernel_is_judged_by_its_features_and_not_by_its_version(host: HostView) -> None:
    assert failed_checks(replace(host, release="4.18.0")) == failed_checks(host)
    assert findings_of(replace(host, has_mount_setattr=False))["Linux"].severity is Severity.ERROR
    assert findings_of(replace(host, privileges=REGULAR_USER))["image layers"].found == "not checked"


def test_data_directory_inaccessible_to_containers_is_reported(host: HostView) -> None:
    (host.root / "root/data").mkdir(parents=True)
    (host.root / "root").chmod(0o700)
    finding = findings_of(replace(host, data_directory="/root/data/fofoca"))["data directory access"]
    assert (finding.severity, finding.found) == (Severity.ERROR, "/root is not traversable")


def test_loadable_overlay_module_counts_as_available(host: HostView) -> None:
    (host.root / "proc/filesystems").write_text("nodev\tproc\n")
    assert "overlay file system" in failed_checks(host)
    modules = host.root / "lib/modules/6.1.0-13-amd64"
    modules.mkdir(parents=True)
    (modules / "modules.dep").write_text("kernel/fs/overlayfs/overlay.ko:\n")
    assert "overlay file system" not in failed_checks(host)


@pytest.mark.parametrize("lacking", sorted(PROGRAMS))
def test_missing_program_is_named(host: HostView, lacking: str) -> None:
    assert any(
        lacking in name or (lacking == "cc" and "compiler" in name)
        for name in failed_checks(replace(host, programs=PROGRAMS - {lacking}))
    )


def test_only_disk_of_data_directory_is_checked(host: HostView, monkeypatch: pytest.MonkeyPatch) -> None:
    mounts = host.root / "proc/self/mounts"
    mounts.write_text(f"{mounts.read_text()}\n/dev/sdb1 /var ext4 rw,discard 0 0\n/dev/sdc1 /var/lib/x ext4 rw 0 0")
    assert findings_of(host)["discards"].severity is Severity.NOTE
    mounts.write_text(f"{mounts.read_text()}\n/dev/sdd1 /var/lib/fofoca ext4 rw 0 0")
    assert findings_of(host)["discards"].severity is Severity.OK
    monkeypatch.setattr(HostView, "free_inodes", lambda *_: 1_000)
    assert findings_of(host)["inodes"].severity is Severity.WARNING
    monkeypatch.setattr(HostView, "free_inodes", lambda *_: None)
    assert findings_of(host)["inodes"].severity is Severity.OK


@pytest.mark.parametrize(
    ("layout", "paths", "lacking"),
    [
        ("v1", ["memory", "cpu", "pids", "cpuset", "blkio", "hugetlb"], set()),
        ("v1 and v2", ["unified", "memory", "cpu", "pids", "cpuset", "blkio"], {"cgroup hugetlb"}),
        ("v1", ["memory", "cpu"], {"cgroup pids", "cgroup cpuset", "cgroup io", "cgroup hugetlb"}),
    ],
)
def test_cgroup_layout_and_missing_controllers_are_reported(
    host: HostView, layout: str, paths: list[str], lacking: set[str]
) -> None:
    (host.root / "sys/fs/cgroup/cgroup.controllers").unlink()
    for name in paths:
        (host.root / "sys/fs/cgroup" / name).mkdir()
        (host.root / "sys/fs/cgroup" / name / "tasks").write_text("")
    assert findings_of(host)["cgroup layout"].found == layout
    assert {name for name in failed_checks(host) if name.startswith("cgroup")} == lacking


def test_controller_may_be_in_either_hierarchy(host: HostView) -> None:
    (host.root / "sys/fs/cgroup/cgroup.controllers").unlink()
    (host.root / "sys/fs/cgroup/unified").mkdir()
    (host.root / "sys/fs/cgroup/unified/cgroup.controllers").write_text("hugetlb\n")
    assert "cgroup hugetlb" not in failed_checks(host), "the agent uses it there"
    assert "-o blkio none /sys/fs/cgroup/blkio" in findings_of(host)["cgroup io"].fix


def test_fixes_use_the_package_manager_of_the_host(tmp_path: Path) -> None:
    findings = findings_of(HostView(tmp_path, frozenset({"dnf"}), privileges=REGULAR_USER, release="5.14.0"))
    assert findings["ip"].fix == "dnf install iproute"
    assert findings["tc"].fix == "dnf install iproute-tc"
    assert not any("apt-get" in finding.fix for finding in findings.values())


def test_selinux_confines_only_with_an_enforced_context(host: HostView) -> None:
    name = "mandatory access control"
    assert "security.selinux_context" in findings_of(replace(host, selinux_context=None))[name].fix
    (host.root / "sys/fs/selinux/enforce").write_text("0")
    assert findings_of(host)[name].fix == "setenforce 1"


def test_restricted_user_namespaces_need_apparmor_4(host: HostView) -> None:
    host = replace(host, programs=PROGRAMS | {"apparmor_parser"})
    (host.root / "sys/module/apparmor/parameters/enabled").write_text("Y")
    (host.root / "proc/sys/kernel/apparmor_restrict_unprivileged_userns").write_text("1")
    assert "nested user namespaces" in failed_checks(host)
    (host.root / "etc/apparmor.d/abi/4.0").mkdir(parents=True)
    assert "nested user namespaces" not in failed_checks(host)


def test_fix_enables_disabled_feature_instead_of_installing_it(host: HostView) -> None:
    mounts = host.root / "proc/self/mounts"
    enforce = host.root / "sys/fs/selinux/enforce"
    mounts.write_text("/dev/sda1 / ext4 rw,relatime 0 0\n")
    enforce.unlink()
    assert findings_of(host)["lxcfs"].fix == "apt-get install lxcfs"
    there = replace(host, programs=PROGRAMS | {"lxcfs"})
    assert findings_of(there)["lxcfs"].fix == "systemctl enable --now lxcfs"
    assert "apparmor=1" in findings_of(host)["mandatory access control"].fix
    (host.root / "sys/module/apparmor/parameters/enabled").unlink()
    (host.root / "sys/module/apparmor/parameters").rmdir()
    (host.root / "sys/module/apparmor").rmdir()
    assert findings_of(host)["mandatory access control"].fix == "use a kernel with AppArmor or SELinux"


def test_low_limit_on_locked_memory_is_a_warning_on_hosts_with_rdma(host: HostView) -> None:
    limits = host.root / "proc/self/limits"
    limits.write_text("Max locked memory         65536                unlimited            bytes\n")
    assert findings_of(host)["locked memory"].severity is Severity.OK
    limits.write_text("Max locked memory         65536                8388608              bytes\n")
    finding = findings_of(host)["locked memory"]
    assert (finding.severity, finding.found) == (Severity.NOTE, "8388608 bytes")
    (host.root / "dev/infiniband").mkdir()
    assert findings_of(host)["locked memory"].severity is Severity.WARNING


def test_settings_that_apptainer_and_debuggers_need_are_not_reported(host: HostView) -> None:
    before = failed_checks(host)
    (host.root / "proc/sys/kernel/yama").mkdir()
    (host.root / "proc/sys/kernel/yama/ptrace_scope").write_text("0\n")
    (host.root / "proc/sys/kernel/unprivileged_userns_clone").write_text("1\n")
    assert failed_checks(host) == before


def test_missing_compression_and_page_merging_are_reported(host: HostView) -> None:
    (host.root / "proc/swaps").write_text("Filename Type Size Used Priority\n")
    (host.root / "sys/kernel/mm/ksm").mkdir(parents=True)
    (host.root / "sys/kernel/mm/ksm/run").write_text("1\n")
    assert {"memory compression", "page merging (KSM)"} <= set(failed_checks(host))


@pytest.mark.parametrize("setting", sysctls.SETTINGS, ids=lambda setting: setting.name)
def test_suggested_command_fixes_wrong_sysctl(host: HostView, setting: sysctls.SysctlCheck) -> None:
    path = host.root / "proc/sys" / setting.name.replace(".", "/")
    path.write_text(next(value for value in ("0", "2", "-1", "|/handler") if not setting.is_ok(value)))
    (finding,) = [sysctl for sysctl in sysctls.check_sysctls(host) if sysctl.name == setting.name]
    assert finding.severity is setting.severity
    line = re.fullmatch(
        r"echo '([a-z0-9_.-]+) = (\S+)' >> /etc/sysctl.d/\S+ && sysctl -p /etc/sysctl.d/\S+", finding.fix
    )
    assert line is not None
    assert line[1] == setting.name
    assert setting.is_ok(line[2]), "what the fix sets is sound"


def test_package_corrects_the_kernel_defaults_that_the_check_rejects(host: HostView) -> None:
    defaults = """
        kernel.keys.maxkeys = 200
        kernel.keys.maxbytes = 20000
        fs.inotify.max_user_instances = 128
        fs.inotify.max_user_watches = 8192
        kernel.pid_max = 32768
        net.ipv4.neigh.default.gc_thresh3 = 1024
        net.core.netdev_max_backlog = 1000
        kernel.dmesg_restrict = 0
        kernel.kptr_restrict = 0
        fs.protected_symlinks = 0
        fs.protected_hardlinks = 0
    """

    def complaints_after(text: str) -> list[str]:
        for name, value in re.findall(r"^ *([a-z]\S+) = (\d+)$", text, re.MULTILINE):
            (host.root / "proc/sys" / name.replace(".", "/")).write_text(value)
        return [finding.name for finding in sysctls.check_sysctls(host) if finding.severity is not checks.Severity.OK]

    assert len(complaints_after(defaults)) == 11
    assert complaints_after((Path(__file__).parents[3] / "packaging/host/sysctl.conf").read_text()) == []


def test_sysctl_missing_from_kernel_is_skipped(tmp_path: Path) -> None:
    assert list(sysctls.check_sysctls(HostView(tmp_path))) == []


def test_real_host_can_be_checked() -> None:
    findings: Iterable[Finding] = [*checks.check_host(HostView()), *sysctls.check_sysctls(HostView())]
    assert {"Python", "Linux", "cgroup layout"} <= {finding.name for finding in findings}


def test_prepare_host_installs_packages_that_check_requires(tmp_path: Path) -> None:
    """tools/prepare-host installs every package that containers require or that enables a container feature."""
    set_up = (Path(__file__).parents[3] / "tools" / "prepare-host").read_text()
    bare = [
        finding
        for finding in checks.check_host(HostView(tmp_path, frozenset()))
        if finding.name not in ("kernel crash dumps", "memory compression")
    ]
    fixes = [
        finding.fix.removeprefix("apt-get install ") for finding in bare if finding.fix.startswith("apt-get install ")
    ]
    required = {package for fix in fixes for package in fix.split()}
    exempt = {"lxcfs", "util-linux"}  # an optional daemon; part of every Debian
    assert {"lxc", "iproute2", "nftables", "e2fsprogs"} <= required
    missing = [package for package in required - exempt if not re.search(rf"\b{re.escape(package)}\b", set_up)]
    assert not missing
