"""The scripts of interactive jobs, which only hold resources for the sessions of a client.

The home node recognizes interactive jobs by these texts. Released clients send them too, so they must not change.
"""

lazy from scheduler.model.job import JobSpec

HOLD = "#!/bin/sh\nexec /run/fofoca/bin/srun --hold\n"
"""The script that holds the nodes for `srun` or `salloc`."""
SLEEP_SCRIPT = "#!/bin/sh\nexec sleep infinity\n"
"""The script that holds the nodes until the job reaches its time limit or is cancelled."""
PLACEHOLDER_SCRIPT = """\
n=0
until [ -s /tmp/.session ]; do n=$((n+1)); [ $n -lt 300 ] || exit 1; sleep 0.2; done
read -r pid </tmp/.session
while kill -0 "$pid" 2>/dev/null; do sleep 0.2; done
read -r code </tmp/.session.code || code=1
exit "$code"
"""
"""The command of `fofoca run -i`, which waits for the session and exits with its exit code."""


def is_interactive(spec: JobSpec) -> bool:
    is_allocation = spec.script is not None and spec.script.text in (HOLD, SLEEP_SCRIPT)
    return is_allocation or PLACEHOLDER_SCRIPT in spec.argv
