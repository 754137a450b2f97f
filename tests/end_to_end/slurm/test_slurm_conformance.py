"""Scripts and commands produce the same output as on a real Slurm, whose results are recorded in
tests/fofoca_cli/slurm/reference.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.command_line import FOFOCA
from tests.end_to_end.slurm.accounts import User
from tests.fofoca_cli.slurm.conformance import ANSWERS, CLIENT_RESULTS, CLIENTS, SOURCES, run_cases, run_client
from tests.references import read_reference, rows_of

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]
DOCS = Path(__file__).parents[3] / "docs/guides/slurm.md"
OWN_WARNING = re.compile(r"(sbatch|srun|salloc): (--\S+ is ignored|the working directory is \S+, but each job has)")
KNOWN_DIFFERENCES = {
    "Node whose memory is fully allocated": ["sinfo -h -n n3 -o '%t %C'"],
    "Requeuing a finished job": ["scontrol requeue $fine 2>&1 | sed 's/[0-9][0-9]*/ID/'"],
    "Jobs that can never run": [
        "sbatch -n 1000 --wrap true",
        "sbatch -N 50 --wrap true",
        "sbatch -d afterok:999999 --wrap true",
        "sbatch -A nothere --wrap true",
    ],
    "`--qos` on a cluster without any QOS, or missing output directory": [
        "sbatch --qos=nothere --wrap true",
        "a folder for logs that is not there",
    ],
    "Features newer than Slurm 22.05": ["start and end", "scancel 999999", "sstat -n -j 999999"],
    "Requeue notice": ["requeues itself once"],
    "Last digits of job ids": ["a port from the id"],
    "Steps of a job with `--export=NAMES`": ["what steps see of chosen variables"],
}
"""Maps each row of the manual's table of differences to the cases whose output differs for that reason."""


DEPENDS_ON_OTHER_JOBS = {
    "sacct -n -X -s R -S now-1hour -E now -o jobname | sort | uniq | head -5",
    "sshare -h -P -u $USER -o account,user",
}
"""Commands whose output depends on the jobs that other tests run in this lab."""


def comparable_lines(question: str, answer: str) -> list[str]:
    """Return the lines of a command's output.

    Sorted output is sorted again, because its order depends on the length of this lab's job IDs. Warnings about
    ignored options and private directories, which Slurm does not print, are left out.
    """
    answer = answer.replace("|lab|", "|fofoca|").replace("= lab\n", "= fofoca\n")  # the cluster's name
    lines = [line for line in answer.splitlines() if not OWN_WARNING.match(line)]
    return sorted(lines) if "| sort" in question else lines


@pytest.fixture
def as_ana(ana: User) -> Iterator[list[str]]:
    """Yield the command prefix that runs a command as Ana, with the Slurm account that she has in the reference."""
    settings = ("account/users", f"user/{ana.name}")
    ana.fofoca.ok("settings", "set", settings[0], "shares=1")
    ana.fofoca.ok("settings", "set", settings[1], "account=users")
    path = f"PATH={ana.commands}:/usr/bin:/bin"
    yield [str(FOFOCA), "lab", "exec", "n1", "--", "runuser", "-u", ana.name, "--", "env", f"HOME={ana.home}", path]
    ana.shell("scancel --me")
    for name in reversed(settings):
        ana.fofoca("settings", "remove", name)


@pytest.mark.skipif(
    not SOURCES, reason="FOFOCA_TEST_SOURCES names no folder with the clients (tests/fofoca_cli/slurm/conformance.py)"
)
@pytest.mark.parametrize("name", CLIENTS)
def test_client_gets_same_results_from_lab_as_from_slurm(ana: User, as_ana: list[str], name: str) -> None:
    made = run_client(name, as_ana, ana.name, ana.home / "client", ana.fofoca.full_environment())
    assert made == read_reference(CLIENT_RESULTS)[name]


def test_scripts_and_commands_match_slurm_reference(ana: User, as_ana: list[str]) -> None:
    answers = run_cases(as_ana, ana.name, ana.home / "asked", ana.fofoca.full_environment())
    reference = read_reference(ANSWERS)
    known_to_differ = {question for questions in KNOWN_DIFFERENCES.values() for question in questions}
    assert set(answers) == set(reference)
    compared = reference.keys() - known_to_differ - DEPENDS_ON_OTHER_JOBS
    differing = [
        case for case in compared if comparable_lines(case, answers[case]) != comparable_lines(case, reference[case])
    ]
    assert not differing, "".join(
        f"\n=== {case}\n--- Slurm\n{reference[case]}\n--- Fofoca\n{answers[case]}" for case in sorted(differing)
    )


def test_manual_lists_every_difference_from_slurm() -> None:
    assert set(KNOWN_DIFFERENCES) <= rows_of(DOCS)


@pytest.mark.parametrize("profile", ["", "--sandbox"])
def test_sacct_tells_a_crashed_script_from_a_crashed_program(ana: User, profile: str) -> None:
    for line, expected in (("kill -SEGV $$", "0:11"), ("sh -c 'kill -SEGV $$'; exit $?", "11:0")):
        submit = f'sbatch -W --parsable --mem=50M -o none {profile} --wrap "ulimit -c 0; $1"'
        assert ana.shell(f"sacct -nPX -o exitcode -j $({submit})", line).out.strip() == expected
