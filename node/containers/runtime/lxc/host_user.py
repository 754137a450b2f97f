"""Prepare the layer of a container that runs as a host user or on the host's file system.

The layer holds the launcher, the job's script, mount points for the host's directories, and the files in /etc that
differ from the host's.
"""

import os
import shutil
import stat
from contextlib import suppress
from pathlib import Path

from node.containers.runtime import launcher, steps
from node.containers.runtime.lxc import name_service
from node.containers.runtime.lxc.network import etc_files
from node.containers.runtime.spec import ContainerSpec, Session
from node.host.durable_file import closing_fd, read_text_or_empty, write_all
from node.host.mounts import host_files
from node.host.public_programs import PROGRAMS_DIRECTORY

STEPS_MODE = 0o600


def make_root_skeleton(delta: Path, owner: tuple[int, int]) -> tuple[str, ...]:
    """Create an empty root file system, and return the host directories to mount in it."""
    directories, links = host_files.top_level_entries()
    for path, target in links.items():
        os.symlink(target, delta / path[1:])
        os.chown(delta / path[1:], *owner, follow_symlinks=False)
    for name, mode in (("tmp", 0o1777), ("run", 0o755)):
        make_directory(delta / name, mode, owner)
    return tuple(directories)


def write_job_files(delta: Path, spec: ContainerSpec, program: Path | None) -> None:
    """Write the job's script and the launcher's files to the job directory, which must exist."""
    directory = delta / launcher.JOB_DIRECTORY[1:]
    owner = spec.root_host_ids
    if spec.script:
        write_file(directory / Path(launcher.SCRIPT).name, spec.script.encode(), 0o555, owner)
        os.symlink(Path(launcher.SCRIPT).name, directory / launcher.SCRIPT_ALIAS)
    if spec.session is None or program is None:
        return
    write_file(directory / Path(launcher.SESSION_FILE).name, launcher.encode_session(spec, spec.session), 0o400, owner)
    _create_step_list(directory / steps.STEPS, spec.session)
    target = directory / Path(launcher.PROGRAM).name
    try:
        os.link(program, target)
    except OSError:  # the layer is on a separate file system
        shutil.copy(program, target)


def _create_step_list(path: Path, session: Session) -> None:
    write_file(path, b"", STEPS_MODE, (session.uid, session.gid))


def replace_job_files(delta: Path, spec: ContainerSpec) -> None:
    """Replace the previous job's files in an idle container with the login profile. Raises OSError on failure."""
    assert spec.session is not None, "the login profile requires a host user"
    _overwrite(f"{delta}{launcher.SCRIPT}", spec.script.encode())
    # The command runner writes this file too, but possibly after a first `fofoca exec` has read it.
    _overwrite(f"{delta}{launcher.SESSION_FILE}", launcher.encode_session(spec, spec.session))
    step_list = f"{delta}{launcher.JOB_DIRECTORY}/{steps.STEPS}"
    status = os.lstat(step_list)
    if status.st_size or stat.S_IMODE(status.st_mode) != STEPS_MODE:
        os.unlink(step_list)
        _create_step_list(Path(step_list), spec.session)


def _overwrite(path: str, content: bytes) -> None:
    """Replace a file's content in place. ext4 would flush a file that is first truncated to zero."""
    with closing_fd(os.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_CLOEXEC)) as descriptor:
        write_all(descriptor, content)
        os.ftruncate(descriptor, len(content))


def etc_mounts(directory: Path, delta: Path, spec: ContainerSpec) -> list[tuple[Path, str]]:
    """Write the container's own /etc files, and return the (source, target) mounts that cover the host's.

    If the host's file is a symlink into /run, which is private to the container, the file is written there instead.
    """
    directory.mkdir(mode=0o755)
    directory.chmod(0o755)
    mounts = []
    overrides = etc_overrides(spec)
    if spec.session is not None:
        overrides |= name_service.host_passwd(spec.session)
    for name, text in {**_files_linked_into_run(), **overrides}.items():
        target = f"/etc/{name}"
        with suppress(OSError):
            target = os.path.normpath(os.path.join("/etc", os.readlink(target)))
        if target.startswith("/run/"):
            _make_parents(delta, target, spec.root_host_ids)
            write_file(delta / target[1:], text.encode(), 0o644, spec.root_host_ids)
        elif os.path.exists(target):  # /etc is read-only, so a file that the host lacks has no mount point
            write_file(directory / name, text.encode(errors="surrogateescape"), mode=0o644, owner=(0, 0))
            mounts.append((directory / name, target))
    return mounts


def etc_overrides(spec: ContainerSpec) -> dict[str, str]:
    """Return the files in /etc that the container's network and Fofoca's commands need, by name."""
    overrides = {} if spec.host_network else etc_files(spec)
    if "hosts" in overrides:
        overrides["hosts"] += _other_hosts(spec)
    if spec.host_folders is not None and spec.host_folders.agent:
        overrides |= profile_override()
    return overrides


def profile_override() -> dict[str, str]:
    """Return the host's /etc/profile with Fofoca's commands added to PATH, because login shells reset PATH."""
    text = read_text_or_empty(Path("/etc/profile"), "surrogateescape")
    if not text:
        return {}
    return {"profile": f"{text}\nPATH={launcher.AGENT_DIRECTORY}/{PROGRAMS_DIRECTORY}:$PATH\n"}


def _files_linked_into_run() -> dict[str, str]:
    """Return the host's resolv.conf if it is a symlink into /run, which containers cannot see."""
    path = Path("/etc/resolv.conf")
    try:
        if not str(path.resolve()).startswith("/run/"):
            return {}
        return {path.name: path.read_text(errors="replace")}
    except OSError:
        return {}


def _other_hosts(spec: ContainerSpec) -> str:
    """Return the other entries of the host's /etc/hosts, which often lists the cluster's nodes.

    The nodes of the job's gang are omitted, because inside the job their names refer to the gang's members (see
    node/network/dns/names.py).
    """
    lines = read_text_or_empty(Path("/etc/hosts")).splitlines()
    gang_nodes = dict(spec.env).get("FOFOCA_NODES", "").split(",")
    excluded_names = {"localhost", spec.hostname, *gang_nodes}
    entries = [line for line in lines if line[:1].isdigit()]
    return "".join(f"{entry}\n" for entry in entries if excluded_names.isdisjoint(entry.split()))


def _make_parents(delta: Path, target: str, owner: tuple[int, int]) -> None:
    for parent in reversed(Path(target[1:]).parents):
        if not (delta / parent).exists():
            make_directory(delta / parent, 0o755, owner)


def make_directory(path: Path, mode: int, owner: tuple[int, int]) -> None:
    path.mkdir(exist_ok=True)
    path.chmod(mode)  # override the umask
    os.chown(path, *owner)


def write_file(path: Path, content: bytes, mode: int, owner: tuple[int, int]) -> None:
    path.write_bytes(content)
    path.chmod(mode)
    os.chown(path, *owner)
