"""Determine the hosts on which copies of content count (see cluster/copies.py)."""

from __future__ import annotations

from cluster.copies import Goal
from node.driver.members import Members
from scheduler.placement import requirements
from scheduler.scheduler import Scheduler


def copy_goal(machine: Scheduler, members: Members) -> Goal:
    """Return the reachable and the drained hosts. A failover agent is no host, because it uses another's disk."""
    hosts = {machine.node, *members.alive()}
    leaving = set()
    for node in machine.nodes():
        if requirements.failover_host(node.report):
            hosts.discard(node.name)
        elif node.report is not None and node.report.draining:
            leaving.add(node.name)
    return Goal(frozenset(hosts), frozenset(leaving))
