"""The comparison of host snapshots, and the limits that lab nodes take from the systemd unit."""

import resource
from pathlib import Path

from fofoca_cli.lab import unit_limits
from tests.end_to_end.host_check import machine_changes
from tests.host_state import differences

HOME = "/home nfs4 server:/home / rw shared"
BEFORE = {"mounts": [HOME], "cgroups": [], "links": [], "firewall": [], "sysctls": ["net/ipv4/ip_forward = 0"]}


def test_own_resources_are_allowed_only_while_fofoca_is_installed() -> None:
    after = {
        "mounts": [HOME, "/var/lib/fofoca/mounts/a ext4 /dev/vda / ro shared"],
        "cgroups": ["/sys/fs/cgroup/fofoca"],
        "links": ["fofoca0 mtu 1500 up"],
        "firewall": ["table inet fofoca_0123456789"],
        "sysctls": ["net/ipv4/ip_forward = 1", "net/netfilter/nf_conntrack_max = 262144"],
    }
    assert differences(BEFORE, after) == []
    leftovers = differences(BEFORE, after, installed=False)
    assert [line.partition(":")[0] for line in leftovers] == ["mounts", "cgroups", "links", "firewall"]


def test_mount_that_is_covered_or_changes_propagation_is_reported() -> None:
    assert differences(BEFORE, {**BEFORE, "mounts": [HOME, HOME]}) == [f"mounts: {HOME} (added)"]
    assert len(differences(BEFORE, {**BEFORE, "mounts": [HOME.removesuffix(" shared")]})) == 2


def test_machine_check_ignores_other_tests_and_labs_but_not_own_leftovers() -> None:
    others = ["/sys/fs/cgroup/fofoca-lab", "/sys/fs/cgroup/fofoca-test-1234", "/sys/fs/cgroup/user.slice"]
    after = {**BEFORE, "cgroups": others, "links": ["ffb1234 mtu 1500 up", "ff123abcdef012 mtu 1500 up"]}
    after["mounts"] = [HOME, "/tmp/other/disk btrfs /dev/loop0 / rw"]
    assert len(machine_changes(BEFORE, after, 123, Path("/tmp/other"))) == 1
    assert machine_changes(BEFORE, after, 123, Path("/tmp/own")) == []
    assert len(machine_changes(BEFORE, after, 1234, Path("/tmp/own"))) == 2
    assert machine_changes(BEFORE, {**after, "mounts": []}, 123, Path("/tmp/own")) == [
        f"machine: mounts: {HOME} (removed)"
    ]


def test_limits_come_from_unit_or_from_defaults_of_systemd(tmp_path: Path) -> None:
    (tmp_path / "unit").write_text("[Service]\nLimitMEMLOCK=infinity\n#LimitCORE=5\nLimitNPROC=10:20\n")
    limits = unit_limits.read(tmp_path / "unit")
    assert limits[resource.RLIMIT_MEMLOCK] == (resource.RLIM_INFINITY, resource.RLIM_INFINITY)
    assert limits[resource.RLIMIT_NPROC] == (10, 20)
    assert (limits[resource.RLIMIT_NOFILE], limits[resource.RLIMIT_CORE][0]) == ((1024, 524288), 0)
