"""Run a program that the operator has named in the agent's configuration, and describe its failure."""

import os
import signal
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress

import trio

from node.base import logs
from node.base.processes import start_process

OUTPUT_TAIL_BYTES = 2_000

log = logs.get("programs")


async def run_operator_program(command: Sequence[str], variables: Mapping[str, str], timeout_s: float) -> str:
    """Run a program. Return "" if it succeeds, and otherwise its last line of output and how it ended."""
    try:
        return await _run(command, variables, timeout_s)
    except OSError as error:
        return f"cannot run {command[0]}: {error.strerror}"


async def _run(command: Sequence[str], variables: Mapping[str, str], timeout_s: float) -> str:
    # A pipe would stay open for as long as any background process of the program runs.
    with tempfile.TemporaryFile() as output:
        process = await start_process(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=variables,
            cwd="/",
            start_new_session=True,
        )
        try:
            with trio.move_on_after(timeout_s):
                await process.wait()
        finally:
            code = process.returncode
            if code is None:
                # Do not wait for the exit. A program that is stuck on a dead file server cannot be killed.
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        output.seek(max(0, os.fstat(output.fileno()).st_size - OUTPUT_TAIL_BYTES))
        last_line = output.read().decode(errors="replace").strip().rpartition("\n")[2]
    if code == 0:
        if last_line:  # It can be the only clue if the program had no effect.
            log.info("an operator's program succeeded", command=" ".join(command), output=last_line)
        return ""
    if code is None:
        status = f"no result after {timeout_s:g} s"
    else:
        status = f"exit code {code}" if code > 0 else f"signal {-code}"
    return f"{last_line} ({status})" if last_line else status
