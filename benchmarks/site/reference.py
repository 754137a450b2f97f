"""The reference site: its hosts, partitions, users and jobs."""

import random
from dataclasses import dataclass
from functools import cache

HOSTS = 32
THREADS = 192
USERS = 100
PENDING_JOBS = 20_000
ENVIRONMENT_BYTES = 30 << 10
VARIABLES = 120
GIB = 1 << 30
PARTITIONS = {"batch": 384 * GIB, "long": 768 * GIB, "bigmem": 1536 * GIB}
"""The memory of each partition's hosts."""
PARTITION_CYCLE = ("batch", "long", "bigmem", "batch")
"""Half of the hosts and of the jobs belong to `batch`."""


@dataclass(frozen=True)
class Job:
    user: str
    partition: str
    threads: int
    memory_bytes: int
    time_limit_s: int
    duration_s: int


def partition_of(index: int) -> str:
    return PARTITION_CYCLE[index % len(PARTITION_CYCLE)]


def user_name(index: int) -> str:
    return f"user{index:03}"


@cache
def environment(user: str) -> dict[str, str]:
    """Return a user's environment. It is random, so that no system can share it between users."""
    rng = random.Random(user)
    value_bytes = ENVIRONMENT_BYTES // VARIABLES - len("MODULE_000=")
    return {f"MODULE_{number:03}": rng.randbytes(value_bytes // 2).hex() for number in range(VARIABLES)}


def draw_job(rng: random.Random) -> Job:
    """Return a job of a random user. Most jobs are small, and all finish before their time limit."""
    (threads,) = rng.choices((1, 4, 16, 64), weights=(50, 30, 17, 3))
    time_limit_s = rng.choice((1, 4, 24)) * 3600
    return Job(
        user=user_name(rng.randrange(USERS)),
        partition=rng.choice(PARTITION_CYCLE),
        threads=threads,
        memory_bytes=threads * rng.choice((1, 2)) * GIB,
        time_limit_s=time_limit_s,
        duration_s=rng.randrange(10, time_limit_s // 4),
    )
