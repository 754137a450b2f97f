"""Run the commands and scripts in reference/ on a real Slurm or on a lab, and normalize the output for comparison.

`make test-references` starts a real Slurm and records its output in reference/answers.json.
tests/end_to_end/slurm/test_slurm_conformance.py compares a lab with that file.

Open OnDemand's adapter and Nextflow's wrapper are not available from the registries that tests install from. They run
only if FOFOCA_TEST_SOURCES names a world-readable directory with checkouts of ood_core, ood_support and nextflow. Their
results on the real Slurm are in reference/clients.json.
"""

import os
import pwd
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.references import Answers, normalize, read_parts, write_reference

HERE = Path(__file__).with_name("reference")
ANSWERS = HERE / "answers.json"
TIMEOUT_S = 1200
SOURCES = os.environ.get("FOFOCA_TEST_SOURCES", "")
CLIENTS = {"Open OnDemand": ("ruby", "ondemand.rb"), "Nextflow": ("bash", "nextflow.sh")}
CLIENT_RESULTS = HERE / "clients.json"
CLIENT_TIMEOUT_S = 300
REQUEUE_SCRIPT = HERE / "requeue.sh"
REQUEUE_OUTPUT = HERE / "requeue.txt"
SURROUNDINGS_SCRIPT = HERE / "surroundings.sh"
SURROUNDINGS_OUTPUT = HERE / "surroundings.txt"

_VOLATILE_PATTERNS = (
    (r"\b20\d\d-\d\d-\d\dT\d\d:\d\d:\d\d", "TIME"),
    (r"slurmstepd-n\d:", "slurmstepd:"),  # several daemons share a machine there
    (r" ON n\d ", " ON NODE "),
    (r"\b0:[0-5]\d(?= +(\d|n\d|1-02))", "0:SS"),
    (r"(?<=[A-Z]{4})([ .])\1+", r"\1"),  # the length of IDs varies
    (r"([ .])\1+(?=[A-Z]{4})", r"\1"),
    # Fofoca prints more detail before Slurm's message.
    (r"(?m)^\w+: error: invalid partition specified: .*\n", ""),
    (r"(?m)^(sbatch|srun|salloc): error: .*\n(?=\1: error: .*(failed|Invalid|allocate|node count))", ""),
    (r"[ \t]+(?=\n|$)", ""),
    (r"[ \t]+", " "),
)


def run_cases(
    prefix: Sequence[str], user: str, directory: Path, environment: Mapping[str, str] | None = None
) -> Answers:
    """Run all cases and return the normalized output of each.

    `prefix` is the command prefix that runs a command as `user`, with Slurm's commands available.
    """
    shutil.rmtree(directory, ignore_errors=True)
    here = directory / "asked"
    shutil.copytree(HERE, here)
    (here / "split").mkdir()
    scripts = read_scripts()
    for number, (options, text) in enumerate(scripts.values(), 1):
        (here / "split" / f"{number:03}.sh").write_text(f"{options}\n{text}")
    subprocess.run(["chown", "-R", user, directory], check=True)
    subprocess.run(
        [*prefix, "bash", here / "ask.sh", directory, here], check=True, timeout=TIMEOUT_S, cwd="/", env=environment
    )
    ids = dict(re.findall(r'declare -- (\w+)="(\d+)"', (directory / "ids").read_text()))
    normalizer = _Normalizer(directory, user, ids)
    answers = {
        question: normalizer.of(directory / "questions" / f"{n}") for n, question in enumerate(read_questions(), 1)
    }
    for number, title in enumerate(scripts, 1):
        answers[title] = normalizer.of_script(directory / "scripts", number)
    return answers


def run_client(
    name: str, prefix: Sequence[str], user: str, directory: Path, environment: Mapping[str, str]
) -> list[str]:
    """Run the workflow of a client from `SOURCES` and return its normalized output lines."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    program, workflow = CLIENTS[name]
    shutil.copy(HERE / workflow, directory)
    shutil.chown(directory, user)
    line = f'echo "export FROM_PROFILE=profile" >>~/.profile; exec env -C {directory} {program} {workflow} "$0"'
    words = [*prefix, "timeout", str(CLIENT_TIMEOUT_S), "sh", "-c", line, SOURCES]
    done = subprocess.run(words, capture_output=True, text=True, check=False, cwd="/", env=environment)
    assert done.returncode == 0, f"{name} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
    return _Normalizer(directory, user, {}).of_text(done.stdout, {}).splitlines()


def read_questions() -> list[str]:
    lines = (HERE / "questions.txt").read_text().splitlines()
    return [line for line in lines if not line.startswith("#")]


def read_scripts() -> dict[str, tuple[str, str]]:
    """Return the submission options and the text of each script, by title."""
    return read_parts(HERE / "scripts.txt")


class _Normalizer:
    """Replaces the user names, paths and numbers that differ between runs with fixed placeholders."""

    def __init__(self, directory: Path, user: str, ids: dict[str, str]) -> None:
        self._texts = {str(directory): "HERE", user: "ana", user[:8]: "ana"}
        self._numbers = {number: name.upper() for name, number in ids.items()}
        self._numbers |= {str(pwd.getpwnam(user).pw_uid): "UID"}

    def of(self, file: Path) -> str:
        return self.of_text(file.read_text(errors="replace"), self._numbers)

    def of_text(self, text: str, numbers: dict[str, str]) -> str:
        for old, new in self._texts.items():
            text = text.replace(old, new)
        text = re.sub(r"(?<!\d)\d{4,}(?!\d)", lambda match: numbers.get(match[0], match[0]), text)
        return normalize(text, _VOLATILE_PATTERNS)

    def of_script(self, directory: Path, number: int) -> str:
        """Return a script's submission output, its final state, and the contents of all files that it created."""
        job = (directory / f"{number}.id").read_text().partition(";")[0].strip()
        output = (directory / f"{number}.said").read_text() + (directory / f"{number}.state").read_text()
        script_dir = directory / str(number)
        files = sorted(file for file in script_dir.rglob("*") if file.is_file() and file.name != "job.sh")
        parts = [
            f"{output}",
            *(f"--- {file.relative_to(script_dir)}\n{file.read_text(errors='replace')}" for file in files),
        ]
        return self.of_text("\n".join(parts), {**self._numbers, job: "JOB"})


def main() -> None:
    """Start a real Slurm, record its output as the reference, and shut it down."""
    user = "fofoca-a1234"
    directory = Path("/tmp/fofoca-slurm-reference")
    subprocess.run(["useradd", "--create-home", "--shell", "/bin/sh", user], check=True)
    try:
        up = subprocess.run([HERE / "slurm.sh", "up", directory], check=True, stdout=subprocess.PIPE, text=True)
        config = up.stdout.split()[1]
        environment = {**os.environ, "SLURM_CONF": config.partition("=")[2]}
        added = ["sacctmgr", "-i", "add", "user", user, "account=users"]
        subprocess.run(added, check=True, env=environment)
        version = subprocess.check_output(["sinfo", "--version"], text=True, env=environment).strip()
        prefix = ["runuser", "-u", user, "--", "env", "-i", config, f"HOME=/home/{user}", "PATH=/usr/bin:/bin"]
        write_reference(ANSWERS, version, run_cases(prefix, user, directory / "asked"))
        for script, output in ((REQUEUE_SCRIPT, REQUEUE_OUTPUT), (SURROUNDINGS_SCRIPT, SURROUNDINGS_OUTPUT)):
            command = [*prefix, "bash", "-c", script.read_text()]
            output.write_bytes(subprocess.check_output(command, cwd=f"/home/{user}", timeout=TIMEOUT_S))
        if SOURCES:
            results = {name: run_client(name, prefix, user, directory / "client", environment) for name in CLIENTS}
            write_reference(CLIENT_RESULTS, version, results)
        else:
            print(f"{CLIENT_RESULTS.name} stays as it is: FOFOCA_TEST_SOURCES names no folder with the clients")
    finally:
        subprocess.run([HERE / "slurm.sh", "down", directory], check=False)
        subprocess.run(["userdel", "--remove", user], check=False, stderr=subprocess.DEVNULL)


if __name__ == "__main__":
    sys.exit(main())
