"""The host account that a job runs as, as defined on the job's home node.

Only the home sets the account, from the kernel's credentials of the submitting process. A node on which the account
differs refuses the job.
"""

from collections.abc import Iterator

from scheduler.model.spec.files import Need
from scheduler.model.spec.networking import HOST_NETWORK
from scheduler.model.spec.part import Part, require
from scheduler.model.spec.script import Script

HOST_IMAGE = "host"
"""The image name that selects the node's own file system."""
HOST = "host"
"""The label in which a node advertises the host features that jobs may use."""
SCRIPTS = "scripts"
PLAIN_SCRIPTS = "plain-scripts"
"""The entries in that label of nodes that run batch scripts in containers, and as plain processes."""
PIDS_PER_CORE = 4_096
"""The process and thread limit per core for a host user's job.

On large hosts, many programs start one thread per core.
"""
ID_MAX = (1 << 32) - 2
GROUPS_MAX = 1023
"""The maximum number of supplementary groups. With the primary group, they fill the launcher's table."""


class HostUser(Part, frozen=True):
    """An account on the hosts, with its groups."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    home: str = "/"
    shell: str = "/bin/sh"


def check(user: HostUser) -> None:
    expected = "Jobs cannot run as the host's root user. Submit as a regular user, for example with `runuser -u NAME`."
    require(0 < user.uid <= ID_MAX, "user", user.name, expected)
    ids = (user.gid, *user.groups)
    require(all(0 <= id_ <= ID_MAX for id_ in ids), "user.groups", ids, f"Group IDs must be between 0 and {ID_MAX}.")
    require(
        len(user.groups) <= GROUPS_MAX,
        "user.groups",
        len(user.groups),
        f"The account can have at most {GROUPS_MAX} groups.",
    )


def needs(user: HostUser | None, script: Script | None, image: str, network: str) -> Iterator[Need]:
    """Yield the host features that a node must allow for the job."""
    if user is not None:
        yield HOST, "users"
    if script is not None:
        yield HOST, SCRIPTS
    if image == HOST_IMAGE:
        yield HOST, "files"
    if network == HOST_NETWORK:
        yield HOST, "network"
