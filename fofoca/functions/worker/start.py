"""The script that a task starts. Its arguments are the client's Python version and additional module directories.

Its syntax must be valid in old versions of Python, so that it can report a version mismatch.
"""

import os
import sys

VERSION_MISMATCH = 78
"""The exit code if the task's Python version differs from the client's (EX_CONFIG)."""


def main() -> int:
    """Run this task's calls, and return the exit code."""
    version = ".".join(map(str, sys.version_info[:2]))
    if version != sys.argv[1]:
        sys.stderr.write(f"The client uses Python {sys.argv[1]}, but {sys.executable} is Python {version}.\n")
        return VERSION_MISMATCH
    sys.path[:1] = [os.path.abspath(".fofoca/lib")]
    process = __import__("_fofoca_worker.process").process
    return int(process.main(sys.argv[2:]))


if __name__ == "__main__":
    sys.exit(main())
