"""`fofoca sim`: run the agents' state machines in virtual time."""

import click

from node.cli.command_tree import Sectioned
from node.cli.sim.best_ratio import overcommit
from node.cli.sim.compare import compare
from node.cli.sim.model import model
from node.cli.sim.plan import plan
from node.cli.sim.repeated_options import with_repetition_check
from node.cli.sim.run import run
from node.cli.sim.rush import rush
from node.cli.sim.site import site
from node.cli.sim.size import size
from node.cli.sim.snapshot import snapshot
from node.cli.sim.sweep import sweep
from node.cli.sim.what_if import what_if
from node.cli.sim.worlds import gossip, world

SECTIONS = {
    "What would this change do?": ("compare", "overcommit", "site"),
    "What should we buy?": ("plan", "size"),
    "Will this fit?": ("what-if", "rush"),
    "Replays and their inputs": ("run", "sweep", "snapshot", "model"),
    "Tools for Fofoca's developers": ("gossip", "world"),
}


@click.group(cls=Sectioned, sections=SECTIONS)
def sim() -> None:
    """Test a change, plan a purchase or size a cluster by replaying jobs in virtual time. Nothing is modified."""


for command in (run, compare, overcommit, plan, site, size, rush, sweep, snapshot, what_if, model, gossip, world):
    sim.add_command(with_repetition_check(command))
