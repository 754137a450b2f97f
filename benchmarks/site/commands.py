"""Measure Slurm's commands and the home node's memory with the reference backlog, in a real lab and in real Slurm.

    python -m benchmarks.site.commands [--jobs 20000] [--users 100] [--only fofoca]

Run it as root. It needs the packages of tests/fofoca_cli/slurm/reference/slurm.sh, and creates temporary accounts.

Each system has three nodes, one per partition, and one running job fills each node. The lab is highly available and
has default settings. Slurm has accounting, and default scheduler parameters apart from `defer`, which makes its
submissions cheaper. An administrator, who sees all jobs, runs the commands.

The figures are CPU seconds of the client + the servers, including the servers' background work during the command.
Fofoca's servers are all agents and etcd members. Slurm's are slurmctld, slurmdbd, MariaDB and MUNGE. A repeated query
has its median.
"""

import argparse
import json
import os
import pwd
import random
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import psutil

from benchmarks.queue import lab
from benchmarks.site import reference
from fofoca_cli.lab.layout import users_socket
from fofoca_cli.slurm.options.request import Submission, job_body

SLURM_SCRIPT = Path(__file__).parents[2] / "tests/fofoca_cli/slurm/reference/slurm.sh"
SLURM_PORT = 16_917
SCRIPT = "#!/bin/sh\nsleep 36000\n"
NODES = dict(zip(("n1", "n2", "n3"), reference.PARTITIONS, strict=True))
"""The partition of each node."""
CPUS = 64
MEMORY_MIB = 256 << 10
JOBS_PER_REQUEST = 20
SUBMITTERS = 4
REPEATS = 3
REPEAT_BUDGET_S = 5.0
SETTLE_S = 3.0
CANCEL_SETTLE_S = 1.0
"""The time after a cancellation in which the servers' work still counts, because Slurm stores it later."""
TIMEOUT_S = 300.0

Options = dict[str, str]
Backlog = dict[str, list[Options]]
"""The sbatch options of each account's jobs."""


class Cost(NamedTuple):
    client_s: float
    servers_s: float

    def __str__(self) -> str:
        return f"{self.client_s:.2f} + {self.servers_s:.2f}"


@dataclass
class System:
    """A running scheduler."""

    hosts: dict[str, list[str]]
    """The words that run a command, by the column of the results."""
    servers: list[psutil.Process]
    """The first one holds the jobs."""
    submit: Callable[[str, Sequence[Options]], None]

    def servers_cpu_s(self) -> float:
        # This is the ID from clock_getcpuclockid(3). The times in /proc have a resolution of only 10 ms.
        return sum(time.clock_gettime(~server.pid << 3 | 2) for server in self.servers)

    def run(self, command: str, host: str = "", settle_s: float = 0.0) -> tuple[Cost, int]:
        """Return the cost of a command and the number of lines that it printed."""
        prefix = self.hosts[host] if host else next(iter(self.hosts.values()))
        script = f'echo; read; TIMEFORMAT="%U %S"; time {command}'
        pipe = subprocess.PIPE
        with subprocess.Popen(
            [*prefix, "bash", "-c", script], stdin=pipe, stdout=pipe, stderr=pipe, text=True
        ) as shell:
            assert shell.stdout is not None
            shell.stdout.readline()  # The time to enter the host does not count.
            before_s = self.servers_cpu_s()
            output, errors = shell.communicate("\n")
        if shell.returncode:
            raise SystemExit(f"`{command}` failed: {errors}")
        time.sleep(settle_s)
        client_s = sum(map(float, errors.split()[-2:]))
        return Cost(client_s, self.servers_cpu_s() - before_s), output.count("\n")

    def median_cost(self, command: str, host: str, rows_min: int) -> Cost:
        costs: list[Cost] = []
        while len(costs) < REPEATS and sum(map(sum, costs)) < REPEAT_BUDGET_S:
            cost, lines = self.run(command, host)
            if lines <= rows_min:
                raise SystemExit(f"The output of `{command}` is incomplete ({host}).")
            costs.append(cost)
        return sorted(costs, key=sum)[(len(costs) - 1) // 2]

    def memory(self) -> str:
        return f"{self.servers[0].memory_info().rss >> 20} MiB"

    def wait_for_lines(self, command: str, expected: int) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while (lines := self.run(command)[1]) != expected:
            if time.monotonic() > deadline_s:
                raise SystemExit(f"`{command}` prints {lines} lines instead of {expected}.")
            time.sleep(2)


@contextmanager
def accounts(count: int) -> Iterator[list[str]]:
    names = [f"b{os.getpid()}{reference.user_name(index)}" for index in range(count)]
    with ExitStack() as stack:
        for name in names:
            subprocess.run(["useradd", "--no-create-home", "--home-dir", "/", name], check=True)
            stack.callback(subprocess.run, ["userdel", "--force", name], check=False)
        yield names


def draw_backlog(users: Sequence[str], jobs: int) -> Backlog:
    rng = random.Random(1)
    backlog: Backlog = {user: [] for user in users}
    for number in range(jobs):
        job = reference.draw_job(rng)
        options = job_options(f"sample{number}", job.partition, job.threads, job.memory_bytes, job.time_limit_s)
        backlog[users[number % len(users)]].append(options)
    return backlog


def job_options(name: str, partition: str, threads: int, memory_bytes: int, time_limit_s: int) -> Options:
    return {
        "job-name": name,
        "partition": partition,
        "cpus-per-task": str(threads),
        "mem": f"{memory_bytes >> 20}M",
        "time": str(time_limit_s // 60),
        "output": "/dev/null",
    }


def sbatch_words(options: Options) -> list[str]:
    return ["sbatch", *(f"--{name}={value}" for name, value in options.items())]


def environment(user: str) -> dict[str, str]:
    return reference.environment(user) | {"PATH": "/usr/bin:/bin"}


def run_as(user: str, words: Sequence[str], text: str, variables: dict[str, str]) -> None:
    account = pwd.getpwnam(user)
    switch = ["setpriv", f"--reuid={account.pw_uid}", f"--regid={account.pw_gid}", "--clear-groups"]
    done = subprocess.run(
        [*switch, *words], input=text, env=variables, cwd="/", capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise SystemExit(f"Cannot submit jobs as {user}: {done.stderr}{done.stdout[-500:]}")


def submit_to_lab(user: str, jobs: Sequence[Options]) -> None:
    """Submit the bodies that sbatch builds, but many per request."""
    curl = ["curl", "-sS", "--fail-with-body", "--unix-socket", str(users_socket("n1")), "--json", "@-"]
    for first in range(0, len(jobs), JOBS_PER_REQUEST):
        bodies = []
        for options in jobs[first : first + JOBS_PER_REQUEST]:
            line = shlex.join(sbatch_words(options))
            bodies.append(
                job_body(options, Submission(SCRIPT, "sbatch", "/", environment=environment(user), line=line))
            )
        run_as(user, [*curl, "http://localhost/v1/jobs"], json.dumps(bodies), {"PATH": "/usr/bin:/bin"})


@contextmanager
def fofoca(directory: Path) -> Iterator[System]:
    with lab.lab(len(NODES), CPUS, "lxc", "--ha", "--memory", f"{MEMORY_MIB}M") as client:
        for node, partition in NODES.items():
            client.call("PUT", f"/v1/settings/partition/{partition}", {"constraints": [f"node={node}"]})
        subprocess.run([lab.command(), "slurm", "install", directory / "bin"], check=True, stdout=subprocess.DEVNULL)
        hosts = {
            title: [lab.command(), "lab", "exec", node, "--", "env", f"PATH={directory}/bin:/usr/bin:/bin"]
            for title, node in (("Fofoca, home", "n1"), ("Fofoca, other host", "n2"))
        }
        agents = lab.agents()
        yield System(hosts, [*agents, *etcd_members(agents)], submit_to_lab)


def etcd_members(agents: Sequence[psutil.Process]) -> list[psutil.Process]:
    """Return the etcd processes in the network namespaces of these agents."""
    networks = {os.readlink(f"/proc/{agent.pid}/ns/net") for agent in agents}
    candidates = [process for process in psutil.process_iter(["name"]) if process.info["name"] == "etcd"]
    members = [process for process in candidates if os.readlink(f"/proc/{process.pid}/ns/net") in networks]
    if len(members) != len(agents):
        raise SystemExit(f"The lab has {len(members)} etcd members instead of {len(agents)}.")
    return members


@contextmanager
def slurm(directory: Path) -> Iterator[System]:
    top = directory / "slurm"
    lines = ["MaxJobCount=200000"]
    for port, (node, partition) in enumerate(NODES.items(), SLURM_PORT + 3):
        address = f"NodeHostname={node} NodeAddr=127.0.0.1 Port={port}"
        lines.append(f"NodeName={node} {address} CPUs={CPUS} RealMemory={MEMORY_MIB}")
        lines.append(f"PartitionName={partition} Nodes={node} MaxTime=INFINITE State=UP")
    site = directory / "site.conf"
    site.write_text("\n".join(lines) + "\n")
    variables = {"PATH": "/usr/sbin:/usr/bin:/bin", "SLURM_CONF": f"{top}/slurm.conf"}

    def submit(user: str, jobs: Sequence[Options]) -> None:
        commands = (shlex.join([*sbatch_words(options), "--wrap", SCRIPT]) for options in jobs)
        run_as(user, ["sh", "-e"], "\n".join(commands), environment(user) | variables)

    with ExitStack() as stack:
        stack.callback(subprocess.run, [SLURM_SCRIPT, "down", top], check=True)
        settings = {"SITE": str(site), "PORT": str(SLURM_PORT), "SCHEDULER": "defer"}
        subprocess.run([SLURM_SCRIPT, "up", top], env=variables | settings, check=True, stdout=subprocess.DEVNULL)
        names = ("4slurmctld", "3slurmdbd", "2mariadbd", "1munged")
        servers = [psutil.Process(int((top / "pids" / name).read_text())) for name in names]
        system = System({"Slurm": ["env", *(f"{name}={value}" for name, value in variables.items())]}, servers, submit)
        # Running jobs would outlive the daemons.
        stack.callback(system.wait_for_lines, "{ scancel -t PD; scancel -t R; squeue -h; }", 0)
        yield system


def fill(system: System, backlog: Backlog, owner: str) -> None:
    """Occupy every node with a job of `owner`, and submit the backlog."""
    system.submit(owner, [job_options("full", name, CPUS, 1 << 30, 86_400) for name in NODES.values()])
    system.wait_for_lines("squeue -h -t R", len(NODES))
    with ThreadPoolExecutor(SUBMITTERS) as pool:
        list(pool.map(system.submit, backlog, backlog.values()))


def measure(system: System, backlog: Backlog, blocker: str) -> Iterator[tuple[str, str, str]]:
    """Yield the row, the column and the text of each result."""
    users = list(backlog)
    main_host = next(iter(system.hosts))
    jobs = sum(map(len, backlog.values())) + len(NODES)
    yield "Memory before the backlog", main_host, system.memory()
    fill(system, backlog, blocker)
    time.sleep(SETTLE_S)
    yield "The first `squeue`", main_host, str(system.run("squeue")[0])
    system.wait_for_lines("sacct -anX", jobs)
    yield "One idle second", main_host, str(system.run("sleep 1")[0])
    lines_of = {"squeue": jobs, "squeue -u USER": len(backlog[users[0]]), "sacct -aX": jobs, "sacct -a": jobs}
    for command, lines_min in (lines_of | {"sinfo": len(NODES)}).items():
        for host in system.hosts:
            yield f"`{command}`", host, str(system.median_cost(command.replace("USER", users[0]), host, lines_min))
    yield "Memory of the home or slurmctld", main_host, system.memory()
    for host, user in zip(system.hosts, users, strict=False):
        yield "`scancel -u USER`", host, str(system.run(f"scancel -u {user}", host, CANCEL_SETTLE_S)[0])
        system.wait_for_lines(f"squeue -h -u {user}", 0)
    yield "`scancel -t PD`, the rest", main_host, str(system.run("scancel -t PD", settle_s=CANCEL_SETTLE_S)[0])
    system.wait_for_lines("squeue -h", len(NODES))


def main() -> None:
    systems = {"fofoca": fofoca, "slurm": slurm}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=reference.PENDING_JOBS, help="Number of pending jobs.")
    parser.add_argument("--users", type=int, default=reference.USERS, help="Number of users who own them.")
    parser.add_argument("--only", choices=systems, help="Measure only this system.")
    options = parser.parse_args()
    if not 2 <= options.users <= options.jobs:
        parser.error("--users must be at least 2, and at most --jobs")
    table: dict[str, dict[str, str]] = {}
    columns: list[str] = []
    began_s = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="fofoca-site.") as directory, accounts(options.users + 1) as users:
        Path(directory).chmod(0o755)
        backlog = draw_backlog(users[1:], options.jobs)
        for name in [options.only] if options.only else systems:
            with systems[name](Path(directory)) as system:
                columns += system.hosts
                for row, column, text in measure(system, backlog, users[0]):
                    print(f"[{time.monotonic() - began_s:3.0f} s] {column}: {row}: {text}", file=sys.stderr)
                    table.setdefault(row, {})[column] = text
    print(f"| {options.jobs:,} pending jobs | {' | '.join(columns)} |\n|---|{'---|' * len(columns)}")
    for row, cells in table.items():
        print(f"| {row} | {' | '.join(cells.get(column, '') for column in columns)} |")


if __name__ == "__main__":
    main()
