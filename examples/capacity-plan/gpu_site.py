"""Write slurm.conf and four weeks of sacct output, jobs.txt, for an imaginary site with CPU and GPU nodes.

The recorded starts come from the small backfilling scheduler below, which shares no code with Fofoca.
"""

import heapq
import random
import sys
from pathlib import Path
from typing import NamedTuple

CONF = """\
ClusterName=example
PriorityType=priority/basic
GresTypes=gpu
NodeName=c[1-4] CPUs=32 RealMemory=128000
NodeName=g[1-3] CPUs=32 RealMemory=256000 Gres=gpu:4
PartitionName=cpu Nodes=c[1-4] Default=YES
PartitionName=gpu Nodes=g[1-3]
"""
NODES = {"cpu": [32] * 4, "gpu": [4] * 3}
"""The cores or the GPUs of each node. The other resources never run out."""
BEGIN_S = 1_793_577_600
DAYS = 28
HOUR_S = 3600


class Account(NamedTuple):
    name: str
    partition: str
    jobs_per_day: float
    sizes: tuple[int, ...]
    hours: float
    use: tuple[float, float]
    """The range of the utilisation of its cores or GPUs."""
    gpu_gib: tuple[int, int] = (0, 0)


ACCOUNTS = [
    Account("physics", "cpu", 3, (16, 32, 32), 6, (0.9, 1.0)),
    Account("biology", "cpu", 12, (8, 16, 16), 10, (0.1, 0.25)),
    Account("vision", "gpu", 4, (1, 2, 2, 4), 12, (0.8, 0.98), (40, 78)),
    Account("course", "gpu", 14, (1,), 7.5, (0.05, 0.18), (3, 9)),
]


class Job(NamedTuple):
    submit_s: int
    run_s: int
    limit_s: int
    size: int
    account: Account


def draw(rng: random.Random, account: Account) -> Job:
    submit_s = rng.randrange(DAYS) * 24 * HOUR_S + round(rng.triangular(0, 24, 14) * HOUR_S)
    run_s = round(account.hours * HOUR_S * rng.uniform(0.2, 1.8))
    return Job(submit_s, run_s, (2 * run_s // HOUR_S + 1) * HOUR_S, rng.choice(account.sizes), account)


def schedule(jobs: list[Job], capacities: list[int]) -> dict[Job, int]:
    """Start jobs in order on the fullest node. A later job may pass the first one unless that would delay it."""
    starts_s: dict[Job, int] = {}
    running: list[list[Job]] = [[] for _ in capacities]
    times_s = [job.submit_s for job in jobs]

    def free(node: int, at_s: float) -> int:
        return capacities[node] - sum(job.size for job in running[node] if starts_s[job] + job.limit_s > at_s)

    while times_s:
        now_s = heapq.heappop(times_s)
        running = [[job for job in node if starts_s[job] + job.run_s > now_s] for node in running]
        head_s, head_node, spare = 0, -1, 0
        for job in (job for job in jobs if job.submit_s <= now_s and job not in starts_s):
            passes = now_s + job.limit_s <= head_s or job.size <= spare
            nodes = [node for node in range(len(running)) if free(node, now_s) >= job.size]
            nodes = [node for node in nodes if node != head_node or passes]
            if nodes:
                node = min(nodes, key=lambda node: free(node, now_s))
                spare -= job.size if node == head_node and now_s + job.limit_s > head_s else 0
                starts_s[job] = now_s
                running[node].append(job)
                heapq.heappush(times_s, now_s + job.run_s)
            elif head_node < 0:
                ends = [(starts_s[old] + old.limit_s, node) for node, olds in enumerate(running) for old in olds]
                head_s, head_node = min((at_s, node) for at_s, node in ends if free(node, at_s) >= job.size)
                spare = free(head_node, head_s) - job.size
    return starts_s


def row(rng: random.Random, job: Job, start_s: int) -> str:
    account = job.account
    use = rng.uniform(*account.use)
    cores, gpus = (2 * job.size, job.size) if account.partition == "gpu" else (job.size, 0)
    tres = f"cpu={cores},mem={3 * cores}G,node=1" + (f",gres/gpu={gpus}" if gpus else "")
    gpu_use = f"gres/gpumem={gpus * rng.randint(*account.gpu_gib)}G,gres/gpuutil={gpus * use * 100:.0f}" if gpus else ""
    owner = f"{account.name}{rng.randint(1, 3)}|{account.name}|{account.partition}"
    times = f"{BEGIN_S + job.submit_s}|{BEGIN_S + start_s}|{job.run_s}|{job.limit_s // 60}"
    return f"{owner}|{times}|{tres}|{cores * job.run_s * use:.0f}|{cores * rng.randint(500, 2500)}M|{gpu_use}"


def main(seed: str = "1") -> None:
    rng = random.Random(seed)
    jobs = sorted(draw(rng, account) for account in ACCOUNTS for _ in range(round(account.jobs_per_day * DAYS)))
    starts_s: dict[Job, int] = {}
    for partition, capacities in NODES.items():
        starts_s |= schedule([job for job in jobs if job.account.partition == partition], capacities)
    header = (
        "JobIDRaw|User|Account|Partition|Submit|Start|ElapsedRaw|TimelimitRaw|AllocTRES|TotalCPU|MaxRSS|TRESUsageInTot"
    )
    rows = [f"{number}|{row(rng, job, starts_s[job])}\n" for number, job in enumerate(jobs, 1)]
    Path("jobs.txt").write_text("".join([f"{header}\n", *rows]))
    Path("slurm.conf").write_text(CONF)


if __name__ == "__main__":
    main(*sys.argv[1:])
