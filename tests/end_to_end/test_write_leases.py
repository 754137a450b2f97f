"""Real containers on a cut-off node are frozen before they are replaced, and continue if they were not."""

from collections.abc import Iterator
from itertools import groupby

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import CommandLine, eventually

APPEND = 'while :; do echo "$FOFOCA_ATTEMPT" >>/data/$0; sleep 0.2; done'

pytestmark = pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems()))


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 3)
    yield fofoca
    fofoca("lab", "down")


def test_cut_off_tasks_are_replaced_or_continue_without_a_second_writer(lab: CommandLine) -> None:
    mounted = ("--image", "busybox", "--cpu", "100m", "--volume", "homes/logs:/data")

    def writers(name: str) -> list[str]:
        return lab.ok("run", *mounted, "--constraint", "node=n1", "--", "cat", f"/data/{name}").out.split()

    for node in ("n1", "n3"):
        lab.ok("node", "cordon", node)
    moved = lab.submit(*mounted, "--", "sh", "-c", APPEND, "moved")
    pinned = lab.submit(*mounted, "--constraint", "node=n2", "--", "sh", "-c", APPEND, "pinned")
    eventually("both run", lambda: all(lab.task(job)["state"] == "running" for job in (moved, pinned)))
    for node in ("n1", "n3"):
        lab.ok("node", "uncordon", node)
        lab.ok("lab", "cut", "n2", node)

    eventually("the next attempt writes", lambda: "2" in writers("moved"), timeout_s=90)
    frozen_at = len(writers("pinned"))
    assert len(writers("pinned")) == frozen_at
    lab.ok("lab", "heal")

    eventually("the frozen task continues", lambda: len(writers("pinned")) > frozen_at + 5, timeout_s=90)
    assert set(writers("pinned")) == {"1"}
    assert [attempt for attempt, _ in groupby(writers("moved"))] == ["1", "2"]
