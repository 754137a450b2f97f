"""`fofoca sim`: run the agents' state machines in virtual time."""

from __future__ import annotations

import click

from node.cli.sim.compare import compare
from node.cli.sim.model import model
from node.cli.sim.plan import plan
from node.cli.sim.run import run
from node.cli.sim.rush import rush
from node.cli.sim.site import site
from node.cli.sim.size import size
from node.cli.sim.snapshot import snapshot
from node.cli.sim.sweep import sweep
from node.cli.sim.what_if import what_if
from node.cli.sim.worlds import gossip, world


@click.group()
def sim() -> None:
    """Run deterministic simulations of the scheduler in virtual time. The same seed always produces the same run."""


for command in (run, compare, plan, site, size, rush, sweep, snapshot, what_if, model, gossip, world):
    sim.add_command(command)
