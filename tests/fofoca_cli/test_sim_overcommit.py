"""`fofoca sim overcommit` recommends a ratio in its first sentence."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from fofoca_cli.sim.best_ratio import overcommit
from fofoca_cli.support.exit_codes import CommandError
from sim.errors import SimulationError


def advise(directory: Path, cpu_time: str, *options: str, memory: str = "4G", peak: str = "") -> str:
    """Return the output for six jobs of 4 cores and one hour that arrive every two hours on 16 cores."""
    lines = ["JobIDRaw|User|Submit|Start|ElapsedRaw|TimelimitRaw|AllocTRES|TotalCPU|MaxRSS"]
    for job in range(36):
        submit_s = 1_700_000_000 + job // 6 * 7200
        start_s = submit_s + (3600 if job % 6 >= 4 else 0)
        lines.append(f"{job + 1}|ana|{submit_s}|{start_s}|3600|70|cpu=4,mem={memory},node=1|{cpu_time}|{peak}")
    (directory / "dump").write_text("\n".join(lines))
    (directory / "cluster.toml").write_text('[[node]]\nname = "n"\ncount = 2\ncpu = 8\nmemory = "64G"\n')
    arguments = [str(directory / "dump"), str(directory / "cluster.toml"), *options]
    return CliRunner().invoke(overcommit, arguments, catch_exceptions=False).stdout


def test_busy_jobs_gain_nothing(tmp_path: Path) -> None:
    document = json.loads(advise(tmp_path, "04:00:00", "--overcommit", "1.5", "--json"))
    assert document["answer"].startswith("This site should not overcommit")
    assert [(row["mean_turnaround_s"], row["overruns"]) for row in document["ratios"]] == [(4800, 0), (5400, 36)]


def test_idle_jobs_get_the_most_cautious_of_the_fastest_ratios(tmp_path: Path) -> None:
    assert advise(tmp_path, "00:20:00").splitlines()[0] == (
        'This site should use overcommit = "auto", which shortens the mean time from submission to finish from 80 min '
        "to 60 min. In a pessimistic replay, where CPU demand comes in bursts and memory peaks last the whole run, the "
        "mean time to finish is 74 min, against 80 min before."
    )


def test_missing_measurements_prevent_advice(tmp_path: Path) -> None:
    with pytest.raises(SimulationError, match=r"Cannot tell .* lacks usage\. Export TotalCPU"):
        advise(tmp_path, "")


@pytest.mark.parametrize(("peak", "memory_ratio"), [("8G", 1.5), ("30G", 1)])
def test_memory_is_overcommitted_only_if_the_peaks_fit(peak: str, memory_ratio: float, tmp_path: Path) -> None:
    document = json.loads(advise(tmp_path, "00:20:00", "--json", memory="30G", peak=peak))
    assert document["recommended"]["memory"] == memory_ratio
    assert any(row["evictions"] for row in document["ratios"]) == (memory_ratio == 1)


@pytest.mark.parametrize("ratios", ["0.5", "p99", "2:auto", "x"])
def test_invalid_ratio_is_refused(ratios: str, tmp_path: Path) -> None:
    with pytest.raises(CommandError, match="--overcommit"):
        advise(tmp_path, "", "--overcommit", ratios)
