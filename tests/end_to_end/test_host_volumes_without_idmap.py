"""Host volumes on a file system that cannot be idmapped. ramfs is one, and tests/hosts repeats this on NFS."""

import os
import pwd
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.command_line import CommandLine, eventually

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]
RUN = ("run", "--image", "busybox", "--cpu", "50m", "--memory", "32M", "--attempts", "1")
OWNER = 1_234_600_001
ACCOUNT = pwd.getpwnam("daemon").pw_uid


@pytest.fixture(scope="module")
def share() -> Iterator[Path]:
    path = Path(tempfile.mkdtemp())
    subprocess.run(["mount", "-t", "ramfs", "-o", "mode=711,nosuid", "none", path], check=True)
    for name in ("homes", "data", "ranged"):
        (path / name).mkdir(mode=0o711)
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)
    shutil.rmtree(path)


@pytest.fixture(scope="module")
def lab(share: Path, fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 1)
    fofoca.ok("lab", "kill", "n1")
    config = Path(f"/run/fofoca-lab-{fofoca.lab}/n1.toml")
    roots = {"homes": "owner-at=1,create", "data": "create", "ranged": "create,ids=5000-5009"}
    lines = "\n".join(f'{name} = "{share / name}:rw,{options}"' for name, options in roots.items())
    config.write_text(re.sub("(?m)^homes = .*", lines, config.read_text()))
    fofoca.ok("lab", "start", "n1")
    eventually("the agent to restart", lambda: fofoca("nodes").code == 0)
    yield fofoca
    fofoca("lab", "down")


def make_directory(path: Path, uid: int, gid: int, mode: int = 0o700) -> Path:
    path.mkdir(parents=True)
    os.chown(path, uid, gid)
    path.chmod(mode)
    return path


def owner_of(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_uid, status.st_gid


@pytest.mark.parametrize("user", ["0", "1000"])
def test_command_owns_the_directory_and_its_container(lab: CommandLine, share: Path, tmp_path: Path, user: str) -> None:
    home = make_directory(share / "homes/lab" / user, OWNER, OWNER + 1)
    (tmp_path / "upload").write_bytes(os.urandom(8 << 20))
    options = ("--user", user, "--volume", f"homes/lab/{user}:/h", "--upload", tmp_path / "upload", "--scratch", "8M")
    script = "touch /h/file /tmp/file /scratch/file upload; stat -c %u /h /h/file upload / /etc/hosts /bin/busybox"
    assert lab.ok(*RUN, *options, "--", "sh", "-ec", script).out.split() == [user] * 3 + ["0"] * 3
    assert owner_of(home / "file") == (OWNER, OWNER + 1)


def test_command_starts_in_the_directory(lab: CommandLine, share: Path) -> None:
    make_directory(share / "homes/lab/start", OWNER, OWNER)
    options = ("--user", "1000", "--group-add", "20", "--workdir", "/h", "--volume", "homes/lab/start:/h")
    assert lab.ok(*RUN, *options, "--", "sh", "-c", "pwd; id -u; touch file").out == "/h\n1000\n"
    assert owner_of(share / "homes/lab/start/file") == (OWNER, OWNER)


def test_other_user_can_enter_the_container(lab: CommandLine, share: Path) -> None:
    make_directory(share / "homes/lab/entered", OWNER, OWNER)
    job = lab.submit(*RUN[1:], "--volume", "homes/lab/entered:/h", "--", "sleep", "600")
    try:
        eventually("the job to start", lambda: lab("exec", job, "--", "touch", "/h/file").code == 0)
        assert lab.ok("exec", "--user", "1000", job, "--", "sh", "-c", "id -u >/dev/stdout").out == "1000\n"
    finally:
        lab("cancel", job)


@pytest.mark.parametrize(("uid", "gid"), [(0, 0), (OWNER, 0)])
def test_no_file_belongs_to_root(lab: CommandLine, share: Path, uid: int, gid: int) -> None:
    home = make_directory(share / f"homes/lab/root-{uid}", uid, gid, 0o1777)
    script = "cp /bin/busybox /h/shell; chown 0:0 /h/shell; chmod 6755 /h/shell"
    lab.ok(*RUN, "--volume", f"homes/lab/root-{uid}:/h", "--", "sh", "-ec", script)
    assert 0 not in owner_of(home / "shell")


def test_private_directory_of_root_is_refused_with_the_reason(lab: CommandLine, share: Path) -> None:
    make_directory(share / "homes/lab/private", 0, 0)
    assert "an owner other than root" in lab(*RUN, "--volume", "homes/lab/private:/h", "--", "true").err


def test_new_directories_of_two_users_have_different_owners(lab: CommandLine, share: Path) -> None:
    for name in ("ana", "bob"):
        token = lab.ok("token", "create", name).out.strip()
        user = CommandLine(lab.lab, {**lab.environment, "FOFOCA_TOKEN": token})
        user.ok(*RUN, "--volume", f"homes/{name}/home:/h", "--", "touch", "/h/file")
    assert "must be bob" in user(*RUN, "--volume", "homes/ana/home:/h", "--", "true").err
    ana, bob = (owner_of(share / "homes" / name / "home/file") for name in ("ana", "bob"))
    assert ana != bob
    assert owner_of(share / "homes/ana") == ana


def test_open_volume_does_not_lend_a_host_account(lab: CommandLine, share: Path) -> None:
    make_directory(share / "data/account", ACCOUNT, ACCOUNT)
    make_directory(share / "data/project", OWNER, OWNER)
    assert "An operator can permit that uid" in lab(*RUN, "--volume", "data/account:/d", "--", "true").err
    lab.ok(*RUN, "--volume", "data/project:/d", "--", "touch", "/d/file")


def test_option_ids_limits_the_owners(lab: CommandLine, share: Path) -> None:
    make_directory(share / "ranged/outside", 5010, 5010)
    assert "belongs to uid 5010" in lab(*RUN, "--volume", "ranged/outside:/d", "--", "true").err
    lab.ok(*RUN, "--volume", "ranged/new:/d", "--", "touch", "/d/file")
    assert set(owner_of(share / "ranged/new/file")) <= set(range(5000, 5010))
