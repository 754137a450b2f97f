"""The guided tour: three nodes on this machine share work, lose an agent, lose a host, and are removed.

The tour verifies each claim that it prints. If a check fails, it removes the lab and exits with an error. Tables update
live on a terminal and are printed periodically in a pipe. Set FOFOCA_DEMO_SVG=FILE to save the output as an SVG image.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

from rich._export_format import CONSOLE_SVG_FORMAT
from rich.console import Console

from fofoca.documents import PartialTaskDocument
from fofoca.transport.agents import Agents
from node.base.errors import AgentUnreachable, ApiProblem
from node.containers.runtime.factory import lxc_problems
from node.lab import cleanup, control, status
from node.lab.configuration import NodeShape
from node.lab.demo_tables import Board
from node.lab.errors import LabFailure
from node.lab.hosts import LabPlan
from node.lab.state import Lab

NODES = 3
SHAPE = NodeShape(cpu_milli=2000, memory_bytes=1 << 30)
TICK_S = 0.25
FIRST_PRINT_S = 1.0
PRINT_INTERVAL_S = 3.0
NEVER_S = 1e9
QUICK_JOBS_TIMEOUT_S = 40.0
MOVE_TIMEOUT_S = 30.0
FINAL = frozenset({"succeeded", "failed", "cancelled", "lost"})
COUNT = "i=0; while :; do i=$((i+1)); echo $i; sleep 0.2; done"


@dataclass(frozen=True)
class DemoJob:
    """A job in the tour, with its resource requests and expected exit code."""

    name: str
    cpu_milli: int
    memory_mib: int
    script: str
    exit_code: int = 0

    def body(self, image: str) -> dict[str, Any]:
        return {
            "name": self.name,
            "argv": ["sh", "-c", self.script],
            "cpu_milli": self.cpu_milli,
            "memory_bytes": self.memory_mib << 20,
            "image": image,
        }


QUICK_JOBS = (
    DemoJob("hello", 250, 64, "sleep 3; echo hello from $(hostname)"),
    DemoJob("kernel", 250, 64, "sleep 4; uname -sr"),
    DemoJob("render-1", 1000, 256, "sleep 5; echo frame 1 done"),
    DemoJob("render-2", 1000, 256, "sleep 5; echo frame 2 done"),
    DemoJob("render-3", 1000, 256, "sleep 5; echo frame 3 done"),
    DemoJob("typo", 100, 32, "sleep 2; echo no such thing; exit 3", exit_code=3),
    DemoJob("index", 500, 512, "sleep 4; seq 1 100000 | sort -r | md5sum | cut -c 1-12"),
    DemoJob("train", 1500, 700, "sleep 6; echo accuracy 0.93"),
    DemoJob("count", 250, 64, "sleep 3; seq 1 1000 | wc -l"),
    DemoJob("date", 100, 32, "sleep 2; date -u +%A"),
    DemoJob("primes", 500, 64, "sleep 3; factor 1234567890 2>/dev/null || echo 2 3 3 5 3607 3803"),
    DemoJob("backup", 500, 128, "sleep 4; echo 42 files kept"),
)
STEADY_JOBS = tuple(DemoJob(f"steady-{number}", 800, 400, COUNT) for number in (1, 2, 3))


def run(runtime: str) -> None:
    """Run the tour. Raises LabFailure if a check fails."""
    svg_path = os.environ.get("FOFOCA_DEMO_SVG")
    console = Console(record=bool(svg_path), force_terminal=True if svg_path else None, width=92 if svg_path else None)
    live = console.is_terminal and not svg_path
    Tour(console, live, NEVER_S if svg_path else PRINT_INTERVAL_S).run(runtime)
    if svg_path:
        # The default template loads an external font, but the image should be self-contained.
        template = re.sub(r"@font-face \{\{.*?\}\}", "", CONSOLE_SVG_FORMAT, flags=re.DOTALL)
        console.save_svg(svg_path, title="make demo", code_format=template)


class Tour:
    def __init__(self, console: Console, live: bool, print_interval_s: float) -> None:
        self._console = console
        self._live = live
        self._print_interval_s = print_interval_s
        self._started_s = time.monotonic()
        self._steps = 0
        self._image = ""

    def run(self, runtime: str) -> None:
        """Run all steps in order. The lab is always removed afterwards."""
        lab = self._start_lab(runtime)
        try:
            self._import_image(lab)
            self._share_work(lab)
            steady = self._start_steady(lab)
            self._lose_agent(lab, steady)
            self._lose_host(lab, steady)
        finally:
            self._print_step("Remove the lab")
            control.down(lambda text: None)
        self._verify_cleanup()

    def _start_lab(self, runtime: str) -> Lab:
        self._print_step(f"Start {NODES} nodes on this machine")
        with self._console.status("starting") if self._live else nullcontext():
            lab = control.up(LabPlan(nodes=NODES, runtime=runtime, shape=SHAPE, image=False), lambda text: None)
        if lab.isolated and lab.runtime != "process":
            self._note("each node has its own network, processes and mounts, and tasks run in LXC containers")
        else:
            self._note("tasks run as plain processes instead of containers")
            for problem in lxc_problems():
                self._note(problem)
        return lab

    def _import_image(self, lab: Lab) -> None:
        self._print_step("Import an image")
        started_s = time.monotonic()
        image = control.import_busybox(lab)
        if image is None:
            if lab.runtime != "process":
                raise LabFailure("The demo needs a static busybox. Install the busybox-static package.")
            self._note("no static busybox found, but plain processes need no image")
            return
        self._image = control.IMAGE
        spent_ms = (time.monotonic() - started_s) * 1000
        self._note(f"{image['name']}: {image['size_bytes'] / 1e6:.1f} MB, {image['digest'][:19]}, in {spent_ms:.0f} ms")
        self._note("other nodes fetch the image when they need it")

    def _share_work(self, lab: Lab) -> None:
        self._print_step(f"Submit {len(QUICK_JOBS)} jobs through different nodes")
        board = Board(status.agents(lab))
        for number, job in enumerate(QUICK_JOBS):
            board.watch(job.name, f"n{number % NODES + 1}", submit(lab, number, job.name, job.body(self._image)))
        self._show(board, lambda: board.all_in(FINAL), QUICK_JOBS_TIMEOUT_S, "all jobs to finish")
        board.fetch_outputs()
        self._console.print(board.results())
        for job in QUICK_JOBS:
            task = board.task(job.name)
            if task["exit_code"] != job.exit_code:
                raise LabFailure(
                    f"Job {job.name} exited with code {task['exit_code']} ({task['reason']}), but {job.exit_code} "
                    "was expected."
                )
        self._note("exit codes and output were collected from all nodes (one job fails on purpose)")

    def _start_steady(self, lab: Lab) -> Board:
        self._print_step(f"Start {len(STEADY_JOBS)} jobs that count indefinitely")
        board = Board(status.agents(lab))
        for job in STEADY_JOBS:
            # Submit all through n1, which stays up, because a job's home node restarts its lost tasks.
            board.watch(job.name, "n1", submit(lab, 0, job.name, job.body(self._image)))
        self._show(board, lambda: board.all_in({"running"}), MOVE_TIMEOUT_S, "the jobs to run")
        return board

    def _lose_agent(self, lab: Lab, board: Board) -> None:
        name, victim = _find_remote_job(board)
        self._print_step(f"Kill the agent of {victim} with SIGKILL")
        count_before = self._wait_for_count(board, name, more_than=0)
        pids = counting_processes(lab, victim)
        control.kill_agent(victim)
        time.sleep(1.5)
        if not pids or counting_processes(lab, victim) != pids:
            raise LabFailure(f"The containers on {victim} did not survive the loss of their agent.")
        self._note(f"the agent is down, but counting continues in {_format_pids(pids)}")
        control.start(victim)
        status.wait_until_joined(lab, MOVE_TIMEOUT_S, lambda text: None)
        count_after = self._wait_for_count(board, name, count_before)
        if counting_processes(lab, victim) != pids or board.task(name)["attempt"] != 1:
            raise LabFailure(f"The new agent disturbed the containers on {victim}.")
        self._note(
            f"the new agent adopted the containers: {name} counted from {count_before} to {count_after} "
            "without a restart"
        )

    def _lose_host(self, lab: Lab, board: Board) -> None:
        name, victim = _find_remote_job(board)
        affected_jobs = [job_name for job_name in board.names() if board.task(job_name)["node"] == victim]
        self._print_step(f"Simulate a power failure on {victim}: link, agent and containers stop at once")
        control.kill_host(victim)
        self._show(
            board,
            lambda: all(_runs_elsewhere(board.task(job_name), victim) for job_name in affected_jobs),
            MOVE_TIMEOUT_S,
            f"the tasks of {victim} to run elsewhere",
        )
        for job_name in affected_jobs:
            task = board.task(job_name)
            self._note(f"{job_name} restarted on {task['node']} as attempt {task['attempt']}")
        self._wait_for_count(board, name, more_than=0)

    def _verify_cleanup(self) -> None:
        leftovers = list(cleanup.leftovers())
        if leftovers:
            raise LabFailure("Could not remove these parts of the lab:", leftovers)
        self._note("no process, namespace, cgroup, mount or file is left")
        self._console.print(f"\n[bold]That was Fofoca[/bold], in {time.monotonic() - self._started_s:.0f} seconds.")

    def _print_step(self, text: str) -> None:
        self._steps += 1
        self._console.print(f"\n[bold cyan]{self._steps}.[/] [bold]{text}[/]")

    def _note(self, text: str) -> None:
        self._console.print(f"   {text}", highlight=False)

    def _show(self, board: Board, done: Callable[[], bool], timeout_s: float, awaited: str) -> None:
        """Display the board until `done` returns true."""
        deadline = time.monotonic() + timeout_s
        with self._screen(board) as refresh:
            while True:
                board.refresh()
                refresh()
                if done():
                    return
                if time.monotonic() > deadline:
                    raise LabFailure(f"Timed out after {timeout_s:g} s waiting for {awaited}.", board.problems())
                time.sleep(TICK_S)

    @contextmanager
    def _screen(self, board: Board) -> Iterator[Callable[[], None]]:
        if self._live:
            from rich.live import Live

            with Live(console=self._console, auto_refresh=False) as live:
                yield lambda: live.update(board.render(), refresh=True)
            return
        # Delay the first table until there is some activity to show.
        next_at = time.monotonic() + FIRST_PRINT_S

        def print_periodically() -> None:
            nonlocal next_at
            if time.monotonic() >= next_at and board.has_changed():
                next_at = time.monotonic() + self._print_interval_s
                self._console.print(board.render())

        yield print_periodically

    def _wait_for_count(self, board: Board, name: str, more_than: int) -> int:
        """Wait until a counting job has passed `more_than`, and return its count."""
        deadline = time.monotonic() + MOVE_TIMEOUT_S
        while True:
            count = board.last_number(name)
            if count > more_than:
                return count
            if time.monotonic() > deadline:
                raise LabFailure(
                    f"Job {name} stopped counting: it is at {count} and was at {more_than}.", board.problems()
                )
            time.sleep(TICK_S)


def submit(lab: Lab, turn: int, name: str, body: dict[str, Any]) -> int:
    """Submit a job through the nodes in rotation, and return its ID."""
    agents: Agents = status.agent_of(lab, lab.nodes[turn % len(lab.nodes)])
    try:
        return int(agents.submit_job(body).json()["id"])
    except (AgentUnreachable, ApiProblem) as error:
        raise LabFailure(f"Cannot submit job {name}: {error}") from error


def counting_processes(lab: Lab, name: str) -> list[int]:
    """Return the PIDs, in this machine's namespace, of the counting shells on a node."""
    node = status.node_of(lab, name)
    script = COUNT.encode()  # the third word of `sh -c SCRIPT`
    return sorted(pid for pid in cleanup.descendants(node.keeper_pid) if script in cleanup.command_line(pid)[2:3])


def _find_remote_job(board: Board) -> tuple[str, str]:
    """Return the name and node of a job that is not running on its home node."""
    for name in board.names():
        node = board.task(name)["node"]
        if node and node != "n1":
            return name, node
    raise LabFailure("No job is running on a node other than its home node.", board.problems())


def _runs_elsewhere(task: PartialTaskDocument, lost: str) -> bool:
    return task["state"] == "running" and task["node"] not in ("", lost) and task["attempt"] > 1


def _format_pids(pids: Sequence[int]) -> str:
    if len(pids) == 1:
        return f"process {pids[0]}"
    return "processes " + ", ".join(str(pid) for pid in pids)
