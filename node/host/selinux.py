"""Read the host's SELinux policy, and read and set the labels of files. All calls block."""

import os
import re
import subprocess
from collections.abc import Sequence
from functools import cache
from pathlib import Path

from node.host.durable_file import closing_fd, read_text_or_empty
from node.host.errors import HostError

MODULE = Path(__file__).with_name("fofoca.cil")
INSTALL_MODULE = f"semodule -i {MODULE}"
_DEBIAN_SERVICE = "initrc_t"
_LABEL_ATTRIBUTE = "security.selinux"
_ASSIGNMENT = re.compile(r'^[ \t]*(\w+)[ \t]*=[ \t]*"?([^"\s]+)', re.MULTILINE)


class PolicyRefusal(HostError):
    """This host's policy lets no container start, so tasks should run on other nodes."""


class SelinuxPolicy:
    """The policy of the host whose files are below `root`."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root
        self._kernel = root / "sys/fs/selinux"
        name = _read_assignments(root / "etc/selinux/config").get("SELINUXTYPE", "targeted")
        self._contexts = _read_assignments(root / "etc/selinux" / name / "contexts/lxc_contexts")

    @property
    def is_enforced(self) -> bool:
        return read_text_or_empty(self._kernel / "enforce") == "1"

    @property
    def container_context(self) -> str | None:
        """The distribution's context for the processes of containers, if it has one."""
        return self._contexts.get("process")

    def file_context(self, process_context: str | None) -> str | None:
        """Return the context for a container's files, or None unless it runs in a container domain of the distribution.

        An operator who has written another domain also decides which labels that domain needs.
        """
        domains = {type_of(context) for key, context in self._contexts.items() if key.endswith("process")}
        if process_context is None or type_of(process_context) not in domains:
            return None
        return self._contexts.get("file")

    def own_context(self) -> str:
        return read_text_or_empty(self._root / "proc/self/attr/current").rstrip("\0\n")

    def allows(self, source: str, target: str, object_class: str, permission: str) -> bool:
        """Return whether the loaded policy grants a permission. Raises OSError, with EINVAL for an unknown context."""
        class_directory = self._kernel / "class" / object_class
        class_number = int((class_directory / "index").read_text())
        permission_number = int((class_directory / "perms" / permission).read_text())
        with closing_fd(os.open(self._kernel / "access", os.O_RDWR | os.O_CLOEXEC)) as descriptor:
            os.write(descriptor, f"{source} {target} {class_number}".encode())
            allowed_mask, *_ = os.read(descriptor, 256).split()
        return bool(int(allowed_mask, 16) & 1 << (permission_number - 1))


@cache
def host_policy() -> SelinuxPolicy:
    return SelinuxPolicy()


def in_own_domain(command: Sequence[str]) -> Sequence[str]:
    """Return a command line that runs a program without a domain transition.

    When a service runs mkfs or mount, Debian's policy moves them to domains that cannot open the service's files.
    """
    context = host_policy().own_context()
    if type_of(context) != _DEBIAN_SERVICE:
        return command
    return ("runcon", context, *command)


def _read_assignments(path: Path) -> dict[str, str]:
    return dict(_ASSIGNMENT.findall(read_text_or_empty(path)))


def type_of(context: str) -> str:
    """Return the type in a context of the form USER:ROLE:TYPE[:LEVEL], or "" if it has none."""
    parts = context.split(":")
    return parts[2] if len(parts) > 2 else ""


def label_of(path: Path | str) -> str:
    """Return a file's context. Raises OSError."""
    return os.getxattr(path, _LABEL_ATTRIBUTE).rstrip(b"\0").decode()


def set_label(path: Path | str, context: str) -> None:
    """Set the context of one file. Raises OSError."""
    os.setxattr(path, _LABEL_ATTRIBUTE, f"{context}\0".encode())


def label_tree(descriptor: int, context: str) -> None:
    """Label a file, or a directory with all its content, unless it has the type. Raises HostError or OSError.

    New files inherit the type of their directory, so a tree is traversed only once. chcon labels a directory after its
    content, so an interrupted run is repeated. It follows no symlinks, even if tasks change the tree meanwhile.
    """
    path = f"/proc/self/fd/{descriptor}"
    previous = label_of(path)
    if type_of(previous) == type_of(context):
        return
    if not os.path.isdir(path):
        set_label(path, context)
        return
    command = ("chcon", "--recursive", "-P", "--no-dereference", context, f"{path}/.")
    result = subprocess.run(command, pass_fds=[descriptor], capture_output=True, check=False)
    if result.returncode != 0:
        set_label(path, previous)  # chcon continues after an error, but the next start must try again.
        reason, _, _ = result.stderr.decode(errors="replace").partition("\n")
        raise HostError(f"cannot label {os.readlink(path)} for SELinux: {reason}")
