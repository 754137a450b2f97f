"""An LXC configuration becomes options and warnings, and an unprivileged root gets the IDs that its container sees."""

import struct
from pathlib import Path
from tarfile import TarInfo

import pytest

from fofoca_cli.lxc_import.config_file import read_config
from fofoca_cli.lxc_import.file_owners import ACL_ATTRIBUTES, CAPABILITY_ATTRIBUTE, IdRange, unshift
from fofoca_cli.lxc_import.mounts import Mounts
from fofoca_cli.lxc_import.translation import Translation, root_directory, translate
from fofoca_cli.lxc_import.values import Unsupported
from fofoca_cli.support.exit_codes import CommandError
from scheduler.model.spec.security import CAPABILITIES_DEFAULT

LXC_1 = """
lxc.include = /usr/share/lxc/config/debian.common.conf
lxc.utsname = shop
lxc.network.type = veth
lxc.network.0.flags = up
lxc.cgroup.memory.limit_in_bytes = 536870912
lxc.cgroup.memory.memsw.limit_in_bytes = 512m
lxc.cgroup.cpu.shares = 2048
lxc.cgroup.cpu.cfs_quota_us = 25000
lxc.cgroup.cpu.cfs_period_us = 50000
lxc.haltsignal = SIGUSR1
lxc.limit.nofile = 1024:4096
"""
LXC_5 = """
lxc.uts.name = "shop"
lxc.net.0.type = empty
lxc.net.0.type = veth
lxc.cgroup2.memory.max = 1G
lxc.cgroup2.memory.max = 512M
lxc.cgroup2.memory.swap.max = 0
lxc.cgroup2.cpu.weight = 200
lxc.cgroup2.cpu.max = 50000 100000
lxc.signal.halt = 10
lxc.prlimit.nofile = 1024:4096
lxc.environment = CLEARED=1
lxc.environment =
"""


def translated(directory: Path, text: str, encoding: str = "utf-8") -> Translation:
    (directory / "config").write_text(text, encoding=encoding)
    return translate(read_config(directory / "config"), Mounts("box", {"/typed"}))


@pytest.mark.parametrize(
    ("text", "encoding"), [(LXC_1, "utf-8"), (LXC_5, "utf-8-sig"), (LXC_5.replace("\n", "\r\n"), "utf-16")]
)
def test_old_and_new_keys_give_the_same_options(tmp_path: Path, text: str, encoding: str) -> None:
    result = translated(tmp_path, text, encoding)
    assert result.warnings == []
    assert result.options == {
        "hostname": "shop",
        "limit_memory": "512M",
        "cpu": "200m",
        "limit_cpu": "500m",
        "stop_signal": "USR1",
        "rlimit": ["nofile=1024:4096"],
    }


def test_each_line_that_is_not_applied_is_named(tmp_path: Path) -> None:
    lines = [
        "lxc.network.ipv4 = 192.0.2.5/24",
        "lxc.network.ipv4 = 192.0.2.6/24",
        "lxc.cgroup.memory.limit_in_bytes = much",
        "lxc.cgroup.devices.allow = c 10:200 rwm",
        "lxc.hook.pre-start = /bin/true",
        "lxc.hook.pre-start = /bin/false",
        "lxc.unknown = 1",
        "lxc.unknown = 2",
        "lxc.sysctl.kernel.shmmax = 1",
        "lxc.mount.entry = /usr/lib usr/lib none ro,bind 0 0",
        "lxc.mount.entry = /no/such/directory srv none bind 0 0",
        "lxc.mount.entry = tmpfs proc/x tmpfs defaults 0 0",
        "lxc.net.1.type = veth",
        "Memory 512",
        "lxc.init.uid = nobody",
        "lxc.rootfs.options = noatime",
    ]
    result = translated(tmp_path, "\n".join(lines))
    named = [warning.partition(". Not applied: ")[0] for warning in result.warnings]
    assert named == [f"{tmp_path}/config:{number}: {line}" for number, line in enumerate(lines, 1)]
    assert result.options == {"cpu": "100m"}


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("lxc.init.uid = 1002", {"user": "1002:0"}),
        ("lxc.init_uid = 5\nlxc.init_gid = 6\nlxc.init_uid = 7", {"user": "7:6"}),
        ("lxc.init.uid = 0\nlxc.init.groups = 4, 20", {"group_add": ["4", "20"]}),
        ("lxc.init.cwd = /srv/app", {"chdir": "/srv/app"}),
        ("lxc.rootfs.options = idmap=container,ro", {"read_only_root": True}),
        ("lxc.cap.keep = chown\nlxc.cap.keep = kill", {"cap_drop": sorted(CAPABILITIES_DEFAULT - {"chown", "kill"})}),
        ("lxc.cap.keep = none", {"cap_drop": sorted(CAPABILITIES_DEFAULT)}),
    ],
)
def test_identity_of_the_command_is_kept(tmp_path: Path, text: str, options: dict) -> None:
    result = translated(tmp_path, text)
    assert (result.options, result.warnings) == (options | {"cpu": "100m"}, [])


@pytest.mark.parametrize("uid", ["www-data", "65536"])
def test_user_that_cannot_be_applied_is_an_error(tmp_path: Path, uid: str) -> None:
    assert f"lxc.init.uid = {uid}. Cannot run" in translated(tmp_path, f"lxc.init.uid = {uid}").invalid_user


def test_proxmox_configuration_is_translated_without_its_snapshots(tmp_path: Path) -> None:
    for name in ("rootfs/data/file", "rootfs/empty", "host dir"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "rootfs/link").symlink_to(tmp_path)
    text = f"""
        #A shop%3A do not stop
        arch: amd64
        cores: 4
        cpulimit: 1.5
        cpuunits: 200
        entrypoint: /bin/serve --port 80
        env: A=1\0B=2
        hostname: shop
        lxc.prlimit.nofile: 1024
        memory: 2048
        mp0: local-lvm:vm-100-disk-1,mp=/data,size=16G
        mp1: {tmp_path}/host dir,ro=1,mp=/srv/www
        mp2: local-lvm:vm-100-disk-2,mp=/empty
        mp3: local-lvm:vm-100-disk-3,mp=/link
        net0: name=eth0,bridge=vmbr0,ip=dhcp,type=veth
        ostype: debian
        parent: before
        rootfs: local-lvm:vm-100-disk-0,size=1.5G
        swap: 0
        unprivileged: 1

        [before]
        memory: 64
        lxc.init.uid: 5
        [pve:pending]
        hostname: other
    """
    result = translated(tmp_path, text)
    assert result.options == {
        "hostname": "shop",
        "limit_memory": "2G",
        "cpu": "200m",
        "limit_cpu": "1500m",
        "root_size": "1536M",
        "env": ["A=1", "B=2"],
        "rlimit": ["nofile=1024"],
    }
    assert result.command == ("/bin/serve", "--port", "80")
    assert root_directory(result.root) == tmp_path / "rootfs"
    assert result.mounts.options()["volume"] == ["own/box_data:/data", "own/box_srv-www:/srv/www:ro"]
    assert result.mounts.sources == {"box_data": tmp_path / "rootfs/data", "box_srv-www": tmp_path / "host dir"}
    not_applied = [warning.split(": ")[1].partition(".")[0] for warning in result.warnings if "Not applied" in warning]
    assert not_applied == ["mp0", "mp2", "mp3", "net0", "[before]", "[pve:pending]"]


def test_proxmox_defaults_apply_to_an_extracted_backup(tmp_path: Path) -> None:
    config = tmp_path / "etc/vzdump/pct.conf"
    config.parent.mkdir(parents=True)
    config.write_text("rootfs: local:100/vm-100-disk-0.raw,ro=1\n")
    result = translate(read_config(config), Mounts("box"))
    assert result.options == {"limit_memory": "512M", "network": "none", "read_only_root": True, "cpu": "100m"}
    assert root_directory(result.root) == tmp_path


def test_mounts_come_from_entries_includes_and_fstab(tmp_path: Path) -> None:
    for name in ("my data", "conf.d"):
        (tmp_path / name).mkdir()
    (tmp_path / "conf.d/shm.conf").write_text("lxc.mount.entry = shm dev/shm tmpfs size=32m 0 0\n")
    fstab = f"proc proc proc defaults 0 0\n{tmp_path}/my\\040data /var/lib/lxc/box/rootfs/srv/data none ro,bind 0 0\n"
    (tmp_path / "fstab").write_text(fstab)
    text = f"""
        lxc.include = {tmp_path}/conf.d/
        lxc.mount = /var/lib/lxc/box/fstab
        lxc.mount.entry = tmpfs cache tmpfs size=8M 0 0
        lxc.mount.entry = {tmp_path} typed none bind 0 0
    """
    mounts = translated(tmp_path, text).mounts
    assert mounts.options() == {"volume": ["own/box_srv-data:/srv/data:ro"], "tmpfs": ["/cache:8M"], "shm_size": "32M"}
    assert mounts.sources == {"box_srv-data": tmp_path / "my data"}


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("lxc.include = config", "must not include itself"),
        ("lxc.include = /no/such.conf", "config:1: lxc.include = /no/such.conf.*No such file"),
        ("image: nginx", "is not an LXC configuration"),
        ("memory: 512\nscsi0: local:vm-1-disk-0", "describes a virtual machine"),
    ],
)
def test_unreadable_configuration_is_refused(tmp_path: Path, text: str, error: str) -> None:
    with pytest.raises(CommandError, match=error):
        translated(tmp_path, text)


def test_root_of_a_copied_container_is_found_beside_its_configuration(tmp_path: Path) -> None:
    (tmp_path / "rootfs").mkdir()
    assert root_directory(translated(tmp_path, "lxc.rootfs.path = dir:/no/such/rootfs").root) == tmp_path / "rootfs"
    with pytest.raises(Unsupported, match="lvm"):
        root_directory(translated(tmp_path, "lxc.rootfs.path = lvm:/dev/lxc/box").root)


def test_owners_acls_and_capabilities_are_unshifted() -> None:
    def acl(*entries: tuple[int, int]) -> str:
        packed = b"".join(struct.pack("<HHI", tag, 4, owner) for tag, owner in entries)
        return (b"\2\0\0\0" + packed).decode("utf-8", "surrogateescape")

    ranges = IdRange("u", 0, 100_000, 1000), IdRange("u", 1000, 1000, 1), IdRange("g", 0, 200_000, 65_536)
    entry = TarInfo("file")
    entry.uid, entry.gid = 1000, 200_033
    capability = "\1\0\0\3" + "\0" * 16 + "root"
    entry.pax_headers = {ACL_ATTRIBUTES[0]: acl((2, 100_033), (2, 5), (8, 200_004)), CAPABILITY_ATTRIBUTE: capability}
    assert unshift(entry, ranges)
    assert (entry.uid, entry.gid) == (1000, 33)
    assert entry.pax_headers == {ACL_ATTRIBUTES[0]: acl((2, 33), (8, 4)), CAPABILITY_ATTRIBUTE: "\1\0\0\2" + "\0" * 16}
    foreign = TarInfo("host's")
    assert (unshift(foreign, ranges), foreign.uid) == (False, 65_534)


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("lxc.mount.entry = tmpfs w tmpfs size=8m,noexec,mode=700,uid=5,gid=5", "noexec, mode=700, uid=5, gid=5"),
        ("lxc.mount.entry = tmpfs w tmpfs ro 0 0", "ro"),
        ("lxc.mount.entry = shm dev/shm tmpfs noexec 0 0", "noexec"),
        ("lxc.mount.entry = proc proc proc nodev,noexec,nosuid,hidepid=2 0 0", "hidepid=2"),
        ("lxc.mount.entry = {} w none bind,ro,noexec,create=dir 0 0", "noexec"),
        ("mp0: {},mp=/w,ro=1,backup=0,mountoptions=noexec;nosuid", "backup=0, noexec"),
        ("rootfs: local:1/vm.raw,size=8G,mountoptions=noatime", "noatime"),
        ("lxc.rootfs.options = ro,noatime,nosuid", "noatime, nosuid"),
        ("lxc.mount.entry = tmpfs w tmpfs rw,nosuid,nodev,mode=1777,size=1m,create=dir 0 0", ""),
        ("lock: mounted", ""),
    ],
)
def test_each_mount_option_is_applied_or_named(tmp_path: Path, line: str, named: str) -> None:
    warnings = translated(tmp_path, f"lxc.arch = amd64\n{line.format(tmp_path)}").warnings
    assert [warning.partition("Not applied: the options ")[2] for warning in warnings] == [f"{named}."] * bool(named)


def test_binds_show_the_same_directories_as_in_lxc(tmp_path: Path, monkeypatch) -> None:
    for name in ("a", "b/in"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.setattr("fofoca_cli.lxc_import.mounts.mount_types", lambda: {f"{tmp_path}/b/in": "tmpfs"})
    binds = ("a srv/x none bind", "a srv none bind", "b srv none bind", "b w none rbind,ro", "b/in in none bind")
    result = translated(tmp_path, "\n".join(f"lxc.mount.entry = {tmp_path}/{bind}" for bind in binds))
    assert result.mounts.options()["volume"] == ["own/box_srv:/srv", "own/box_srv:/w:ro", "own/box_in:/in"]
    assert result.mounts.sources == {"box_srv": tmp_path / "b", "box_in": tmp_path / "b/in"}
    assert "It hides the earlier mount at /srv/x" in result.warnings[1]
    assert ["which a plain bind omits" in warning for warning in result.warnings] == [False, False, True, False, False]
    assert "independent of the volume box_srv" in result.warnings[4]
