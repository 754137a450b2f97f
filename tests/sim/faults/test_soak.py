"""A soak run over many fault worlds saves one line per world and resumes where it stopped."""

import subprocess
import sys
from pathlib import Path

SOAK = Path(__file__).parents[3] / "tools" / "soak"


def soak(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, SOAK, *arguments], capture_output=True, text=True, timeout=120, check=False)


def test_soak_run_resumes_at_next_untried_seed(tmp_path: Path) -> None:
    file = tmp_path / "soak.jsonl"
    first = soak("--seeds", "2", "--file", str(file))
    assert first.returncode == 0, first.stderr
    before = file.read_text()
    file.write_text(before + '{"run": {"se')
    second = soak("--seeds", "3", "--file", str(file))
    assert second.stdout == "3 simulations from seed 0: none violated an invariant\n", second.stderr
    assert file.read_text().startswith(before)
    assert len(file.read_text().splitlines()) == 3


def test_failed_seed_in_file_is_reported_with_shrink_command(tmp_path: Path) -> None:
    file = tmp_path / "soak.jsonl"
    file.write_text(
        '{"run":{"seed":7,"gossip":false},"figures":{"broken":["every runnable job finishes: job 3"],"again":"fofoca '
        'sim world"}}\n'
    )
    result = soak("--seeds", "1", "--from", "7", "--file", str(file))
    assert result.returncode == 1
    assert "fofoca sim world --shrink\n  every runnable job finishes: job 3" in result.stdout


def test_unrelated_file_is_not_overwritten(tmp_path: Path) -> None:
    file = tmp_path / "notes.txt"
    file.write_text("my notes\n")
    result = soak("--seeds", "1", "--file", str(file))
    assert result.returncode == 2
    assert "is not a sweep result" in result.stderr
    assert file.read_text() == "my notes\n"
