"""Killing containers, supervisors and the agent leaks no host resources. tools/census runs the same check with 500
containers.
"""

import random
import shutil

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.census import census
from tests.end_to_end.command_line import CommandLine

MISSING = [*lxc_problems(), *([] if shutil.which("busybox") else ["no busybox"])]


@pytest.mark.slow
@pytest.mark.lxc
@pytest.mark.root
@pytest.mark.skipif(bool(MISSING), reason="; ".join(MISSING))
def test_killing_containers_and_agent_leaks_no_resources(fofoca: CommandLine) -> None:
    seed = random.randrange(1 << 32)
    try:
        assert census(fofoca, 30, 30, seed) == [], f"seed {seed}"
    finally:
        fofoca("lab", "down")
