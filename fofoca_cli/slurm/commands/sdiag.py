"""sdiag: report the numbers of pending and running jobs.

Slurm's other statistics describe the threads and calls of its controller. They are omitted, because Fofoca has none.
"""

import time
from collections.abc import Sequence

from fofoca_cli.slurm.agent_client import UNFINISHED, AgentClient
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.job_listing import lines
from fofoca_cli.slurm.options.option_parser import OptionError, table_of

OPTIONS = table_of(flags="all/a help/h sort-by-id/i sort-by-time/t sort-by-time2/T")
RULE = "*" * 55


def main(arguments: Sequence[str]) -> int:
    parsed = OPTIONS.parse(arguments, anywhere=True)
    require_own_cluster(parsed.values)
    if parsed.words:
        raise OptionError(f"error: Unexpected argument {parsed.words[0]!r}. This command takes only options.")
    jobs = AgentClient().jobs(state=",".join(UNFINISHED), tasks="live")
    states = [row.state for job in jobs for row in lines(job)]
    now = int(time.time())
    timestamp = f"{time.strftime('%a %b %d %H:%M:%S %Y', time.localtime(now))} ({now})"
    print(f"{RULE}\nsdiag output at {timestamp}\n{RULE}")
    print(f"Job states ts:  {timestamp}")
    print(f"Jobs pending:   {states.count('PENDING')}")
    print(f"Jobs running:   {states.count('RUNNING')}")
    return 0
