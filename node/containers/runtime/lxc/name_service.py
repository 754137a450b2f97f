"""Let the job of a host user look up accounts, as `whoami`, ssh and Python's `getpass` do.

On the host's file system, the C library uses the host's name services, whose sockets are mounted in the job's private
/run. An image has no client for those services, so the job's own account is added to its /etc/passwd and /etc/group.
The functions block, because the account database may be on a remote server.
"""

import grp
import os
import pwd
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from node.containers.runtime.spec import Session
from node.host.durable_file import read_text_or_empty
from node.images.stack import PASSWD_BYTES_MAX, locate

SOCKET_DIRECTORIES = ("/run/nslcd", "/run/samba/winbindd", "/run/systemd/userdb")
"""The sockets of nslcd, winbind and systemd-userdbd. SSSD's are below /var/lib/sss, which jobs already see."""
NSCD = "/run/nscd"
FALLBACK_SHELL = "/bin/sh"


def socket_directories(*, host_network: bool) -> list[str]:
    """Return the directories of the name services that run on this host.

    nscd also resolves host names, and would bypass the hosts file and the DNS server of a job with its own network.
    """
    directories = list(SOCKET_DIRECTORIES)
    if host_network:
        directories.append(NSCD)
    return [directory for directory in directories if os.path.isdir(directory) and not os.path.islink(directory)]


def host_passwd(session: Session) -> dict[str, str]:
    """Return the host's /etc/passwd with the job's account added, by file name, if it is a directory account.

    The job's own name then does not depend on a name service that works inside a container.
    """
    text = read_text_or_empty(Path("/etc/passwd"), "surrogateescape")
    # The uid is the third field. The slice tolerates lines with fewer fields.
    if any(line.split(":")[2:3] == [str(session.uid)] for line in text.splitlines()):
        return {}
    entry = _passwd_entry(session, images=())
    return {"passwd": _with_entry(text, entry)} if entry else {}


def add_account(delta: Path, images: tuple[Path, ...], session: Session, owner: tuple[int, int]) -> None:
    """Write the images' /etc/passwd and /etc/group to the layer `delta`, with the job's user and primary group."""
    for name, entry in (("passwd", _passwd_entry(session, images)), ("group", _group_entry(session.gid))):
        if entry:
            path = delta / "etc" / name
            path.write_text(_with_entry(_read_in_images(images, f"/etc/{name}"), entry), errors="surrogateescape")
            path.chmod(0o644)
            os.chown(path, *owner)


def _passwd_entry(session: Session, images: tuple[Path, ...]) -> Sequence[str]:
    with suppress(KeyError):  # the account was deleted, so the job has no name
        account = pwd.getpwuid(session.uid)
        if not images or locate(images, account.pw_shell):
            shell = account.pw_shell
        else:
            shell = FALLBACK_SHELL
        return account.pw_name, "x", str(session.uid), str(session.gid), account.pw_gecos, account.pw_dir, shell
    return ()


def _group_entry(gid: int) -> Sequence[str]:
    with suppress(KeyError):  # directories often have no entry for a primary group
        return grp.getgrgid(gid).gr_name, "x", str(gid), ""
    return ()


def _with_entry(text: str, entry: Sequence[str]) -> str:
    """Return a passwd or group file with `entry` as its first line, because lookups return the first match."""
    fields = (field.replace(":", " ").replace("\n", " ") for field in entry)
    return f"{':'.join(fields)}\n{text}"


def _read_in_images(images: tuple[Path, ...], path: str) -> str:
    file = locate(images, path)
    if file is None or not file.is_file():
        return ""
    with file.open(errors="surrogateescape") as opened:
        return opened.read(PASSWD_BYTES_MAX)
