"""The host account that a job runs as on its nodes, as its home's host knows it.

Only the home sets it, from the kernel's credentials of the submitting process. A node whose accounts differ refuses.
"""

from __future__ import annotations

from collections.abc import Iterator

from scheduler.model.spec.files import Need
from scheduler.model.spec.networking import HOST_NETWORK
from scheduler.model.spec.part import Part, require
from scheduler.model.spec.script import Script

HOST_IMAGE = "host"
"""Names the node's own files in place of an image."""
HOST = "host"
"""The label in which nodes tell what they let jobs have of their own."""
PIDS_PER_CORE = 4_096
"""Processes and threads that a user's job may have: on large hosts each program starts a thread a core."""
ID_MAX = (1 << 32) - 2
GROUPS_MAX = 128
"""As many as the kernel can give a container beside its other ids (user_namespaces(7))."""


class HostUser(Part, frozen=True):
    """An account of the hosts, and the groups it is in."""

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
    require(all(0 <= each <= ID_MAX for each in ids), "user.groups", ids, f"Group IDs must be between 0 and {ID_MAX}.")
    require(
        len(user.groups) <= GROUPS_MAX,
        "user.groups",
        len(user.groups),
        f"The account can have at most {GROUPS_MAX} groups.",
    )


def needs(user: HostUser | None, script: Script | None, image: str, network: str) -> Iterator[Need]:
    """Yield what a node must let the job have."""
    if user is not None:
        yield HOST, "users"
    if script is not None:
        yield HOST, "scripts"
    if image == HOST_IMAGE:
        yield HOST, "files"
    if network == HOST_NETWORK:
        yield HOST, "network"
