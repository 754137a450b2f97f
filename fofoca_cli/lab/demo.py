"""The guided tour: a real program, bin-packing, overcommit, a host failure and a simulation on a lab of three nodes.

The tour runs the commands that it prints, and verifies each claim. If a check fails, it removes the lab and exits with
an error. Set FOFOCA_DEMO_SVG=FILE to save the output as an SVG image.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from rich._export_format import CONSOLE_SVG_FORMAT
from rich.console import Console
from rich.text import Text

from fofoca.documents import TaskDocument
from fofoca_cli.lab import cleanup, control, status
from fofoca_cli.lab.errors import LabFailure
from node.base.errors import ClientError

POLL_S = 0.25
TIMEOUT_S = 60.0
SVG_COLUMNS = 105
HOME_NODE = "n1"
"""The node that accepts the jobs. It must not fail, because the lab is not highly available."""
OTHER_CLUSTER_VARIABLES = ("FOFOCA_API", "FOFOCA_TOKEN", "FOFOCA_CONTEXT")
FILES = {
    "data.csv": "city,rain_mm\nRecife,82\nNatal,51\nRecife,390\nNatal,348\nManaus,287\nManaus,114\n",
    "analyze.py": """\
import csv, socket, statistics, sys

rain = {}
for row in csv.DictReader(open(sys.argv[1])):
    rain.setdefault(row["city"], []).append(float(row["rain_mm"]))
with open("summary.csv", "w") as summary:
    for city, amounts in rain.items():
        print(city, statistics.mean(amounts), sep=",", file=summary)
print(f"averaged the rain of {len(rain)} cities on {socket.gethostname()}")
""",
}


def run(runtime: str) -> None:
    """Run the tour. Raises LabFailure if a check fails."""
    svg_path = os.environ.get("FOFOCA_DEMO_SVG")
    console = Console(record=True, force_terminal=True, width=SVG_COLUMNS) if svg_path else Console()
    with tempfile.TemporaryDirectory(prefix="fofoca-tour.") as directory:
        Tour(console, Path(directory)).run(runtime)
    if svg_path:
        # The default template loads an external font, but the image should be self-contained.
        template = re.sub(r"@font-face \{\{.*?\}\}", "", CONSOLE_SVG_FORMAT, flags=re.DOTALL)
        console.save_svg(svg_path, title="make demo", code_format=template)


class Tour:
    def __init__(self, console: Console, directory: Path) -> None:
        self._console = console
        self._directory = directory
        self._steps = 0

    def run(self, runtime: str) -> None:
        """Run all steps in order. The lab is always removed afterwards."""
        started_s = time.monotonic()
        control.refuse_second_lab()  # The tour must not remove a lab of the user.
        try:
            self._start_lab(runtime)
            self._run_program()
            jobs = [self._pack(), self._overcommit()]
            self._lose_host(jobs)
            self._step("Remove the lab")
            self._type("fofoca lab down")
        finally:
            control.down(lambda text: None)
        if leftovers := list(cleanup.leftovers()):
            raise LabFailure("Could not remove these parts of the lab:", leftovers)
        self._simulate()
        self._print(f"\nThat took {time.monotonic() - started_s:.0f} seconds. To run your own program, type:\n", "bold")
        self._print_next_commands()

    def _start_lab(self, runtime: str) -> None:
        self._step("Start a cluster of three nodes on this machine")
        selected_runtime = "" if runtime == "auto" else f" --runtime {runtime}"
        self._type(f"fofoca lab up --overcommit 2 --no-ha{selected_runtime}")

    def _run_program(self) -> None:
        self._step("Run a program on its data")
        for name, text in FILES.items():
            (self._directory / name).write_text(text)
        self._type("fofoca run python3 analyze.py data.csv")
        self._type("cat summary.csv")

    def _pack(self) -> int:
        self._step("Bin-packing: small tasks fill one node, and leave the others free for large ones")
        job = int(self._type("fofoca submit --array 1-4 --cpu 0.5 --memory 64M -- sleep 600"))
        _wait_until_running([job], committed_milli=2000)
        self._type("fofoca node ls")
        return job

    def _overcommit(self) -> int:
        self._step("Overcommit: the tasks use less than they request, so 6 cores hold requests for 7")
        job = int(self._type("fofoca submit --array 1-5 --cpu 1 --memory 64M -- sleep 600"))
        _wait_until_running([job], committed_milli=7000)
        self._type("fofoca node ls")
        return job

    def _lose_host(self, jobs: list[int]) -> None:
        nodes = [task["node"] for task in _tasks(jobs) if task["node"] != HOME_NODE]
        victim = min(nodes, key=nodes.count)
        self._step(f"Host failure: cut the power of {victim}")
        self._type(f"fofoca lab kill {victim} --host")
        self._note("The other nodes detect the failure by gossip, and restart its tasks ...")
        _wait_until_running(jobs, committed_milli=7000, without=victim)
        self._type("fofoca node ls")

    def _simulate(self) -> None:
        self._step("Simulation: replay two weeks of generated jobs with and without backfill")
        self._type("fofoca sim model lublin --jobs 2000 --processors 64 --load 0.8 --seed 1 -o jobs.swf")
        self._type("fofoca sim run jobs.swf --policy fcfs --policy easy", only="fcfs|p50_wait|p95_wait|utilisation")

    def _print_next_commands(self) -> None:
        scripts = Path(sys.executable).parent
        if (scripts / "fofoca").exists() and not shutil.which("fofoca"):
            directory = "$PWD/.venv/bin" if scripts == Path.cwd() / ".venv/bin" else shlex.quote(str(scripts))
            self._print(f"    export PATH={directory}:$PATH", "green")
        self._print("    fofoca lab up", "green")
        self._print("    fofoca run YOUR_COMMAND", "green")
        self._print("\nThe quick start, docs/quickstart.md, continues from there.")

    def _type(self, line: str, only: str = "") -> str:
        """Print and run a command, and return its stdout. `only` is a pattern for the lines that are shown."""
        self._print(f"   $ {line}" + (f" | grep -E '{only}'" if only else ""), "green")
        words = shlex.split(line)
        if words[0] == "fofoca":
            words[:1] = [sys.executable, "-m", "fofoca_cli"]
        environment = {name: value for name, value in os.environ.items() if name not in OTHER_CLUSTER_VARIABLES}
        pipe = subprocess.PIPE
        process = subprocess.Popen(
            words, cwd=self._directory, env=environment, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, text=True
        )
        try:
            output, messages = process.communicate()
        except KeyboardInterrupt:
            process.terminate()
            process.communicate()  # The command may hold the lab's lock.
            raise
        if process.returncode:
            raise LabFailure(f"`{line}` failed:", (output + messages).splitlines())
        for text in output.splitlines():
            if re.search(only, text):
                self._print(f"   {text}")
        return output

    def _step(self, text: str) -> None:
        self._steps += 1
        self._print(f"\n{self._steps}. {text}", "bold cyan")

    def _note(self, text: str) -> None:
        self._print(f"   {text}", "dim")

    def _print(self, text: str, style: str = "") -> None:
        self._console.print(Text(text, style), soft_wrap=not self._console.record)


def _tasks(jobs: list[int]) -> list[TaskDocument]:
    agents = status.agents(status.running())
    return [task for job in jobs for task in agents.get_job(job).json()["tasks"]]


def _wait_until_running(jobs: list[int], committed_milli: int, without: str = "") -> None:
    """Wait until all tasks of some jobs run on other nodes than `without`, and the nodes have reported that."""

    def problems() -> list[str]:
        if waiting := [task for task in _tasks(jobs) if task["state"] != "running" or task["node"] == without]:
            return [f"task {task['index']} is {task['state']}: {task['reason']}" for task in waiting]
        nodes = status.agents(status.running()).list_nodes().json()
        total_milli = sum(node["committed"].get("cpu_milli", 0) for node in nodes if node["name"] != without)
        return [] if total_milli == committed_milli else [f"the nodes report requests for {total_milli}m of CPU"]

    _wait_for_none(problems)


def _wait_for_none(problems: Callable[[], list[str]]) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while True:
        try:
            remaining = problems()
        except ClientError as error:  # Requests can fail while the nodes detect a failure.
            remaining = [str(error)]
        if not remaining:
            return
        if time.monotonic() > deadline_s:
            raise LabFailure(f"The tasks did not start within {TIMEOUT_S:g} s:", remaining)
        time.sleep(POLL_S)
