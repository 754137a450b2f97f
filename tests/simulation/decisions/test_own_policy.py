"""Agents load the placement policy of their configuration, and survive its failures."""

from pathlib import Path

import pytest

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

FALLBACK = "(best-fit), because the policy mine:score failed"


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("def score(request, node): return 1", "the highest score (mine:score)"),
        ("def score(request, node): return 1 / 0", FALLBACK),
        ("def score(", FALLBACK),
    ],
)
@with_shell
def test_job_runs_and_its_explanation_names_the_policy(shell: Shell, tmp_path: Path, code: str, reason: str) -> None:
    (tmp_path / "mine.py").write_text(code)
    shell.start_cluster([HostSpec(config={"scheduler": {"policy": "mine:score", "policy_directory": str(tmp_path)}})])
    job = shell.submit("--image", "busybox", "--", "sleep", "900")
    assert reason in " ".join(shell.ok("explain", job).out.split())
    errors = shell.cluster.errors()
    assert len(errors) == int(reason == FALLBACK)
    for error in errors:
        assert 'mine.py", line 1' in error.traceback
        shell.cluster.logs.remove(error)
