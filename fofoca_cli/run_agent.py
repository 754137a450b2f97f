"""Run this host's agent in the current process."""

import gc
import shlex
from pathlib import Path

from fofoca_cli.support import exit_codes
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import IdentityTaken
lazy from node.agent import restarts
lazy from node.config import agent as config
lazy from node.ledger.protocol import LedgerCorrupt


def run_agent(path: Path, first_start: Path | None) -> None:
    """Run the agent until SIGTERM. `first_start` is a marker file that exists until the node has started once."""
    gc.disable()  # imports create no garbage, and collection would add 10% to their time
    gc.enable()
    try:
        restarts.run(config.load(path), first_start)
    except IdentityTaken as error:
        raise CommandError(str(error), exit_codes.IDENTITY_TAKEN) from None
    except LedgerCorrupt as error:
        config_argument = f"--config {shlex.quote(str(path))}"
        recovery_commands = (f"fofoca node restore FILE {config_argument}", f"fofoca node repair {config_argument}")
        raise CommandError(str(error), details=recovery_commands) from error
