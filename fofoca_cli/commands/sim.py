"""`fofoca sim`: run the agents' state machines in virtual time."""

import click

from fofoca_cli.command_tree import Sectioned
from fofoca_cli.sim.best_ratio import overcommit
from fofoca_cli.sim.compare import compare
from fofoca_cli.sim.model import model
from fofoca_cli.sim.plan import plan
from fofoca_cli.sim.repeated_options import with_repetition_check
from fofoca_cli.sim.run import run
from fofoca_cli.sim.rush import rush
from fofoca_cli.sim.site import site
from fofoca_cli.sim.size import size
from fofoca_cli.sim.snapshot import snapshot
from fofoca_cli.sim.sweep import sweep
from fofoca_cli.sim.what_if import what_if
from fofoca_cli.sim.worlds import gossip, world

SECTIONS = {
    "Plan capacity": ("compare", "plan", "what-if", "snapshot"),
    "Short forms of compare and plan": ("overcommit", "sweep", "size"),
    "Single replays and imports": ("run", "site"),
    "Models and tests that need no history": ("model", "rush", "gossip", "world"),
}


@click.group(cls=Sectioned, sections=SECTIONS)
def sim() -> None:
    """Test a change, plan a purchase or size a cluster by replaying jobs in virtual time. Nothing is modified."""


for command in (run, compare, overcommit, plan, site, size, rush, sweep, snapshot, what_if, model, gossip, world):
    sim.add_command(with_repetition_check(command))
