"""Staging the host's file system never changes the host's mounts, even if they are shared as under systemd."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.root

# The first line detaches the new namespace from the machine, so that sharing its mounts again affects only the test.
HOST = """
import os, subprocess, sys
from pathlib import Path
from node.host.mounts import remote_mounts
from node.host.mounts.host_files import HostMounts
from node.host.mounts.mount_calls import list_mount_points
from node.host.mounts.staged_mounts import StagedMounts

subprocess.run('''mount --make-rprivate / && mount -t tmpfs srv /srv && mkdir /srv/home /srv/apps /srv/agent &&
    mount -t tmpfs home /srv/home && mount -t tmpfs apps /srv/apps && mkdir /srv/home/ana /srv/home/bo &&
    mount -t tmpfs ana /srv/home/ana && mount --make-rshared /''', shell=True, check=True)
staged = StagedMounts(Path("/srv/agent/mounts"))
own = lambda: sorted(path for path in list_mount_points() if not path.startswith("/srv/agent/"))
before = own()
sh = lambda line, **options: subprocess.run(line, shell=True, check=True, **options)

def hang(path):
    "Mount a FUSE file system that has no server. It becomes stale when the returned descriptor is closed."
    fd = os.open("/dev/fuse", os.O_RDWR)
    sh(f"mount -i -c -t fuse -o fd={fd},rootmode=40000,user_id=0,group_id=0,allow_other hang {path}", pass_fds=[fd])
    return fd
"""


def run_on_shared_host(script):
    done = subprocess.run(
        ["unshare", "--mount", sys.executable, "-c", HOST + script],
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr


def test_staging_and_releasing_leave_the_mounts_of_the_host():
    run_on_shared_host("""
sizes = [len(list_mount_points())]
for name in "abcdefgh":
    staged.host_files(name, Path("/srv/agent"), HostMounts(["/srv/home"], system=True), None)
    sizes.append(len(list_mount_points()))
    assert own() == before
assert len({after - earlier for earlier, after in zip(sizes[1:], sizes[2:])}) == 1, sizes
staged.release_all()
assert sorted(list_mount_points()) == before
""")


def test_writable_directory_receives_later_mounts_of_the_host():
    run_on_shared_host("""
root = staged.host_files("a", Path("/srv/agent"), HostMounts(["/srv/home"], system=True), None)
subprocess.run("mount -t tmpfs bo /srv/home/bo && touch /srv/home/bo/file", shell=True, check=True)
assert (root / "srv/home/bo/file").exists()
staged.release_all()
assert os.path.ismount("/srv/home/bo")
""")


def test_releasing_peers_that_an_earlier_agent_staged_leaves_the_mounts_of_the_host():
    run_on_shared_host("""
os.makedirs("/srv/agent/mounts/a/0")
subprocess.run("mount --rbind /srv/home /srv/agent/mounts/a/0", shell=True, check=True)
staged.release_all()
assert sorted(list_mount_points()) == before
""")


def test_staged_mounts_reach_neither_other_namespaces_nor_other_containers():
    run_on_shared_host("""
other = subprocess.Popen("exec unshare -m --propagation slave sh -c 'echo; read x'", shell=True, stdin=-1, stdout=-1)
other.stdout.readline()
roots = [staged.host_files(name, Path("/srv/agent"), HostMounts(["/srv"], system=True), None) for name in "abc"]
inherited = list_mount_points(Path(f"/proc/{other.pid}/mountinfo").read_bytes())
assert not [path for path in inherited if "/srv/agent/mounts/" in path]
assert not [path for path in list_mount_points() if path.count("/srv/agent") > 1]
for name in "abc":
    staged.release(name)
assert sorted(list_mount_points()) == before
""")


def test_file_below_a_mount_that_cannot_be_copied_stays_hidden():
    run_on_shared_host("""
sh("echo hidden >/srv/apps/file && touch /srv/cover && mount --bind /srv/cover /srv/apps/file")
sh("mount --make-unbindable /srv/apps/file")
root = staged.host_files("a", Path("/srv/agent"), HostMounts([], system=True), None)
assert subprocess.run(["cat", root / "srv/apps/file"]).returncode
""")


def test_covered_mount_is_ignored():
    run_on_shared_host("""
sh("mkdir /srv/apps/old && mount -t tmpfs old /srv/apps/old && mount -t tmpfs new /srv/apps && touch /srv/apps/new")
root = staged.host_files("a", Path("/srv/agent"), HostMounts([], system=True), None)
assert os.listdir(root / "srv/apps") == ["new"]
""")


@pytest.mark.skipif(not os.path.exists("/dev/fuse"), reason="the kernel has no FUSE")
def test_hanging_mount_is_unavailable_only_where_the_runtime_would_access_it():
    run_on_shared_host("""
remote_mounts.TIMEOUT_S = 0.5
servers = [hang("/mnt"), hang("/srv/apps"), hang("/srv/home/bo")]
for _ in range(2):
    mounts = HostMounts(["/srv/home", "/mnt/projects"], system=True)
    root = staged.host_files("a", Path("/srv/agent"), mounts, None)
    assert {"/mnt", "/mnt/projects"} == mounts.unavailable.keys(), mounts.unavailable
    assert (root / "mnt").stat().st_mode & 0o777 == 0
    assert {f"{root}/srv/apps", f"{root}/srv/home/bo"} <= set(list_mount_points())
    mounts.require(["/srv/home/ana", "/mnt2"])
    staged.release_all()
try:
    mounts.require(["/mnt/ana/out"])
except remote_mounts.MountUnavailable as error:
    assert "/mnt: it has not responded" in str(error)
else:
    sys.exit("the job may start")
""")


@pytest.mark.skipif(not os.path.exists("/dev/fuse"), reason="the kernel has no FUSE")
def test_remote_mount_is_writable_and_follows_the_host_only_if_allowed():
    run_on_shared_host("""
server = hang("/srv/apps")
for name in ("closed", "open"):
    mounts = HostMounts([], system=True)
    root = staged.host_files(name, Path("/srv/agent"), mounts, None, remote_writable=name == "open")
    line = next(row for row in open("/proc/self/mountinfo") if f" {root}/srv/apps " in row)
    assert (line.split()[5][:2], "master:" in line) == (("rw", True) if name == "open" else ("ro", False)), line
    assert os.statvfs(root / "srv/home").f_flag & os.ST_RDONLY
""")


def test_programs_run_from_a_directory_that_the_host_mounts_noexec():
    run_on_shared_host("""
subprocess.run("mount -o remount,noexec /srv/apps && cp /bin/true /srv/apps", shell=True, check=True)
assert not os.access("/srv/apps/true", os.X_OK)
subprocess.run(staged.programs("a", Path("/srv/apps")) / "true", check=True)
assert not os.access("/srv/apps/true", os.X_OK)
""")
