"""Child processes live as long as the agent needs them."""

import subprocess

import pytest
import trio

from node.base.processes import run_process, start_process


async def test_child_with_a_parent_death_signal_outlives_idle_worker_threads(monkeypatch):
    monkeypatch.setattr("trio._core._thread_cache.IDLE_TIMEOUT", 0.1)
    result = await run_process(["setpriv", "--pdeathsig", "KILL", "sleep", "0.5"])
    assert result.returncode == 0


async def test_large_input_and_output_do_not_block_each_other():
    result = await run_process(["sh", "-c", "tee /dev/stderr; exit 3"], stdin=b"ab" * 500_000, stderr_bytes_max=3)
    assert (result.returncode, len(result.stdout), result.stderr) == (3, 1_000_000, b"bab")


async def test_missing_program_raises_in_the_caller():
    with pytest.raises(FileNotFoundError):
        await start_process(["/no/such/program"])


async def test_closing_kills_the_child_also_in_a_cancelled_task():
    process = await start_process(["sleep", "600"], stdout=subprocess.PIPE)
    with trio.CancelScope() as scope:
        scope.cancel()
        await process.aclose()
    assert process.returncode == -9
