"""Measure the disk usage of directories that tasks write to."""

from pathlib import Path

from node.base.processes import run_process


async def usage_by_directory(root: Path, *, files: bool = False, depth: int = 1) -> dict[str, int]:
    """Return the usage of each directory up to `depth` levels below `root`, in bytes or as a number of files.

    This call scans all files and can be slow. Raises OSError on failure.
    """
    unit = "--inodes" if files else "--block-size=1"
    # Use a separate process, so that maliciously deep directory trees cannot harm the agent.
    command = ["du", "--one-file-system", f"--max-depth={depth}", unit, str(root)]
    result = await run_process(command)
    rows = (line.split("\t") for line in result.stdout.decode(errors="replace").splitlines())
    return {path.removeprefix(f"{root}/"): int(amount) for amount, path in rows}
