"""Copy stdin to the standard input of a task with `stdin_open`, and then close that input.

    python -I -S write_input.py SUPERVISOR_PID CONTAINER_DIRECTORY

The supervisor holds the pipe open until this script signals the end. A task therefore never mistakes a broken transfer
for the end of its input. The script prints one byte for each BLOCK_BYTES that it has copied, so that the client need
not send a request that blocks while the task does not read.
"""

import os
import select
import signal
import sys

if __name__ == "__main__":  # With -I and -S, the path contains only the standard library.
    sys.path.append(os.path.normpath(os.path.join(__file__, "../../../..")))

from node.host import pidfds

INPUT_FD = 100
"""The supervisor's end of the pipe, as in supervise_output.h."""
BLOCK_BYTES = 256 << 10


def copy(pipe: int) -> None:
    """Copy stdin to a pipe until its end. Raises BrokenPipeError when the task has exited."""
    poller = select.poll()
    poller.register(0, select.POLLIN)
    poller.register(pipe, 0)  # Only the loss of all readers is reported.
    copied_bytes = 0
    with open(pipe, "wb") as file:
        while pipe not in dict(poller.poll()):
            chunk = os.read(0, BLOCK_BYTES - copied_bytes % BLOCK_BYTES)
            if not chunk:
                return
            file.write(chunk)
            file.flush()
            copied_bytes += len(chunk)
            if copied_bytes % BLOCK_BYTES == 0:
                os.write(1, b".")
    raise BrokenPipeError


def main(pid: str, directory: str) -> int:
    try:
        process = os.open(f"/proc/{pid}", os.O_RDONLY | os.O_DIRECTORY)
        if not os.path.samestat(os.stat("cwd", dir_fd=process), os.stat(directory)):
            raise ProcessLookupError("the task has exited")  # Another process has the ID.
        copy(os.open(f"fd/{INPUT_FD}", os.O_WRONLY, dir_fd=process))
        pidfds.send_signal(process, signal.SIGUSR1)
    except OSError as error:
        print(error.strerror or error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
