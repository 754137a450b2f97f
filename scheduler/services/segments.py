"""Decide which of one owner's tasks cannot connect to each other, by the rules of Docker's networks.

Outside projects, an owner's tasks reach each other. A project's task is reached only through a shared network (segment)
or a published port. A project that an earlier release has deployed can lack both its segments and its isolation.

The rule describes each task by itself, so that a firewall needs no entry for a pair of tasks.
"""

from functools import lru_cache
from typing import NamedTuple

from scheduler.model.job import JobSpec

ACCESS_CACHE_SIZE = 8192


class Access(NamedTuple):
    """The groups that a task belongs to as a client, and those that it admits and refuses as a server.

    The first of the client's groups that the server lists decides. If there is none, the connection is allowed.
    """

    groups: tuple[str, ...]
    admitted: frozenset[str]
    refused: frozenset[str]

    def refuses(self, client: Access) -> bool:
        for group in client.groups:
            if group in self.admitted or group in self.refused:
                return group in self.refused
        return False


CLOSED = Access(("isolated",), admitted=frozenset(), refused=frozenset({"isolated", "unisolated"}))
"""The access of a task that is separated from all of its owner's tasks."""


def access_of(spec: JobSpec) -> Access:
    return access_for(spec.project, spec.networking.segments, is_isolated=bool(spec.networking.isolated))


@lru_cache(ACCESS_CACHE_SIZE)
def access_for(project: str, segments: tuple[str, ...], *, is_isolated: bool) -> Access:
    groups = [f"segment {name}" for name in dict.fromkeys(segments)]
    admitted = set(groups)
    refused = set(CLOSED.refused if is_isolated else CLOSED.groups)
    if project:
        # A service without segments may have been deployed before its project had networks.
        segmented, unsegmented = f"segmented {project}", f"unsegmented {project}"
        groups.append(segmented if segments else unsegmented)
        admitted.add(unsegmented)
        (refused if segments else admitted).add(segmented)
    groups.append("isolated" if is_isolated else "unisolated")
    return Access(tuple(groups), frozenset(admitted), frozenset(refused))


def is_restricted(spec: JobSpec) -> bool:
    return bool(spec.networking.segments or spec.networking.isolated)


def share_network(first: JobSpec, second: JobSpec) -> bool:
    return not set(first.networking.segments).isdisjoint(second.networking.segments)


def are_separated(first: JobSpec, second: JobSpec) -> bool:
    return access_of(second).refuses(access_of(first))
