"""Tests for the generated LXC configuration: the settings that it always contains, and those that it must never
contain.
"""

from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.containers.runtime.errors import SpecError
from node.containers.runtime.lxc import seccomp
from node.containers.runtime.lxc.config import arguments, text
from node.containers.runtime.lxc.network import etc_files
from node.containers.runtime.lxc.paths import HostFacts, LxcPaths
from node.containers.runtime.spec import ContainerSpec, Privileges
from node.containers.runtime.supervisor import denied_calls
from node.network.dns.search_domains import search_domains
from node.network.interface import NetworkSpec, host_end

SPEC = ContainerSpec(name="7.1.1", argv=("sh",), rootfs=Path("/i"), user_base=300_000)
PATHS = LxcPaths(
    lowers=(Path("/run/i"),),
    delta=Path("/run/c/fs/delta"),
    ready=Path("/run/c/ready"),
    seccomp=Path("/run/seccomp"),
    cgroup="fofoca/n1/7.1.1",
    cgroup_pivot="fofoca/n1/_pivot",
)


def lines(spec: ContainerSpec = SPEC, host: HostFacts | None = None) -> list[tuple[str, str]]:
    pairs = [line.partition(" = ") for line in text(spec, PATHS, host or HostFacts()).strip("\n").split("\n")]
    return [(key, value) for key, _, value in pairs]


def values(key: str, spec: ContainerSpec = SPEC, host: HostFacts | None = None) -> list[str]:
    return [value for name, value in lines(spec, host) if name == key]


def test_every_container_is_confined() -> None:
    assert values("lxc.idmap") == ["u 0 300000 65536", "g 0 300000 65536"]
    assert values("lxc.no_new_privs") == ["1"]
    assert values("lxc.seccomp.profile") == ["/run/seccomp"]
    (capabilities,) = values("lxc.cap.keep")
    assert not {"sys_admin", "net_admin", "net_raw", "sys_ptrace", "mknod", "sys_module"} & set(capabilities.split())
    assert values("lxc.net.0.type") == ["empty"]
    assert values("lxc.monitor.signal.pdeath") == ["SIGKILL"]


def test_container_does_not_start_without_a_default_mask() -> None:
    paths = replace(PATHS, masked_files=("/proc/keys", "/proc/7/maps"), masked_directories=("/sys/firmware",))
    entries = [line.split()[2:] for line in text(SPEC, paths, HostFacts()).splitlines() if "lxc.mount.entry" in line]
    is_optional = {target: "optional" in options for _, target, _, options, *_ in entries}
    assert [is_optional[path] for path in ("proc/keys", "sys/firmware", "proc/7/maps")] == [False, False, True]


def test_lxc_never_deletes_the_image() -> None:
    """`lxc.ephemeral` or a `dir:` root would let LXC delete the image that all containers share."""
    keys = {key for key, _ in lines()}
    assert "lxc.ephemeral" not in keys
    (root,) = values("lxc.rootfs.path")
    assert root == "overlay:/run/i:/run/c/fs/delta"


def test_selinux_context_is_passed_to_lxc() -> None:
    context = "system_u:system_r:container_t:s0"
    assert values("lxc.selinux.context") == []
    spec = replace(SPEC, privileges=Privileges(selinux_context=context))
    assert values("lxc.selinux.context", spec) == [context]


def test_limits_are_not_delegated_to_lxc() -> None:
    assert not [key for key, _ in lines() if key.startswith(("lxc.cgroup.memory", "lxc.cgroup.cpu", "lxc.cgroup2"))]


def test_lxc_sets_no_limits_if_supervisor_creates_cgroups() -> None:
    limits = ((False, "pids.max", "9"),)
    assert "lxc.cgroup.pids.max = 9" in text(SPEC, replace(PATHS, own_limits=limits), HostFacts())
    config_text = text(SPEC, replace(PATHS, own_limits=limits, joins=True), HostFacts())
    assert "pids.max" not in config_text
    assert "lxc.cgroup.dir.container = fofoca/n1/7.1.1/payload/lxc" in config_text, (
        "or it would run elsewhere without join.c"
    )
    assert "lxc.hook.start" not in config_text, "it hears from join.c that all is set up"


def test_lxc_manages_device_rules_only_on_v2() -> None:
    host = HostFacts(devices_v2=("c 1:3", "c 1:5"))
    assert values("lxc.cgroup2.devices.deny", host=host) == ["a"]
    assert values("lxc.cgroup2.devices.allow", host=host) == ["c 1:3 rwm", "c 1:5 rwm"]


def test_network_becomes_veth_pair_with_predictable_name() -> None:
    spec = replace(SPEC, network=NetworkSpec("br0", "10.0.0.2/24", "10.0.0.1", "02:00:00:00:00:01", 1400))
    config = dict(lines(spec))
    assert config["lxc.net.0.veth.pair"] == host_end(PATHS.cgroup)
    assert config["lxc.net.0.ipv4.address"] == "10.0.0.2/24 10.0.0.255"
    assert (config["lxc.net.0.hwaddr"], config["lxc.net.0.mtu"]) == ("02:00:00:00:00:01", "1400")
    assert len(config["lxc.net.0.veth.pair"]) <= 15


@settings(max_examples=50, deadline=None)
@given(
    st.dictionaries(
        st.from_regex(r"[A-Z_][A-Z0-9_]{0,8}", fullmatch=True),
        st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=12),
    )
)
def test_environment_value_cannot_inject_config_key(env: dict[str, str]) -> None:
    plain = {key for key, _ in lines()}
    spec = replace(SPEC, env=tuple(env.items()))
    assert {key for key, _ in lines(spec)} == plain
    in_arguments = [
        value for option, value in zip(arguments(spec), arguments(spec)[1:], strict=False) if option == "-s"
    ]
    in_file = [value.strip('"') for value in values("lxc.environment", spec)]
    assert len(in_arguments) + len(in_file) == len({"PATH", *env})


def test_seccomp_profile_is_well_formed_deny_list() -> None:
    head, *rules = seccomp.profile().splitlines()
    assert head == "2"
    assert rules[:3] == ["denylist", "reject_force_umount", "[all]"]
    denied = {rule.split()[0] for rule in rules[3:]}
    assert {"mount", "unshare", "setns", "ptrace", "bpf", "keyctl", "init_module", "clone", "clone3"} <= denied
    assert not denied & {"execve", "capset", "prctl", "setresuid", "setgroups", "close_range", "seccomp"}


def test_supervisor_and_lxc_together_deny_every_listed_syscall(program: tuple[str, ...]) -> None:
    def denied(text: str) -> set[str]:
        return {rule.split()[0] for rule in text.splitlines()[4:]}

    every = denied(seccomp.profile())
    closed = denied_calls(program)
    assert closed <= every
    assert denied(seccomp.profile(closed)) | closed == every


def test_extra_hosts_are_added_to_hosts_file() -> None:
    network = NetworkSpec("br0", "10.77.1.5/24", gateway="10.77.1.1")
    spec = replace(SPEC, network=network, hosts=(("db", "10.0.0.9"), ("host.docker.internal", "")))
    assert etc_files(spec)["hosts"].splitlines()[-2:] == ["10.0.0.9 db", "10.77.1.1 host.docker.internal"]


def test_search_domains_may_contain_uppercase_and_underscores(tmp_path: Path) -> None:
    """Windows writes domains this way. They must not prevent containers with a network from starting."""
    (tmp_path / "resolv.conf").write_text("search Corp.Example.COM _sites.corp\n")
    search = search_domains(("fofoca",), tmp_path / "resolv.conf")
    network = NetworkSpec("br0", "10.77.1.5/24", nameserver="10.77.1.1", search=search)
    written = etc_files(replace(SPEC, network=network))["resolv.conf"]
    assert written.startswith("search fofoca Corp.Example.COM _sites.corp\n")


def test_field_value_cannot_inject_config_lines() -> None:
    with pytest.raises(SpecError, match="cannot contain a line break"):
        text(replace(SPEC, network=NetworkSpec("br0\nlxc.cap.keep = sys_admin", "10.77.1.5/24")), PATHS, HostFacts())
