"""Run a command beside a task that is a plain process. This script uses only the standard library:

    enter_process.py SUPERVISOR_PID DIRECTORY COMMAND...

The command gets the environment of the task's supervisor, which is that of the task. It is killed when the task ends.
"""

import os
import signal
import subprocess
import sys
import threading
import time

POLL_S = 0.5


def _kill_session_after(status_fd: int) -> None:
    """Kill this process group when the supervisor has exited. Its open status file is immune to the reuse of a pid."""
    try:
        while b"\nState:\tZ" not in os.pread(status_fd, 4096, 0):
            time.sleep(POLL_S)
    finally:  # Reading fails once the supervisor has been reaped.
        os.killpg(os.getpid(), signal.SIGKILL)


def main() -> int:
    pid, directory, *command = sys.argv[1:]
    for number in (signal.SIGINT, signal.SIGQUIT):  # A terminal sends them to the whole group.
        signal.signal(number, lambda *_: None)
    try:
        status_fd = os.open(f"/proc/{pid}/status", os.O_RDONLY)
        with open(f"/proc/{pid}/environ", "rb") as file:
            variables = [entry.partition(b"=") for entry in file.read().split(b"\0") if entry]
        child = subprocess.Popen(command, cwd=directory, env={name: value for name, _, value in variables})
    except OSError as error:
        print(f"Cannot run {command[0]}: {error}", file=sys.stderr)
        return 127
    threading.Thread(target=_kill_session_after, args=(status_fd,), daemon=True).start()
    exit_code = child.wait()
    return exit_code if exit_code >= 0 else 128 - exit_code  # A shell reports signal N as 128 + N.


if __name__ == "__main__":
    sys.exit(main())
