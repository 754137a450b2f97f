"""Programs see the same environment in a lab's containers as in Docker, whose results are recorded in
tests/end_to_end/docker/reference.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from fofoca_cli.lab import state
from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import CommandLine
from tests.end_to_end.docker.conformance import ANSWERS, run_cases
from tests.end_to_end.docker.images import MISSING
from tests.end_to_end.docker.lab import LabEngine
from tests.references import read_reference, rows_of

pytestmark = [pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems())), pytest.mark.slow]
DOCS = Path(__file__).parents[2] / "docs/guides/images.md"
KNOWN_DIFFERENCES = {
    "`sudo` and set-user-ID programs": ["plain: grep NoNewPrivs: /proc/self/status"],
    "Raw sockets and device files": [
        "plain: grep CapEff: /proc/self/status",
        "plain: mknod /tmp/zero c 1 5",
        "plain: ping -c1 -w2 127.0.0.1 >/dev/null",
        "plain: ping -c1 -w2 localhost >/dev/null",
        "no-network: ip -o link | wc -l; ping -c1 -w2 127.0.0.1 >/dev/null",
    ],
    "`/dev/shm`": [
        "plain: df -k /dev/shm | awk 'NR == 2 {print $2}'",
        "plain: cp /bin/busybox /dev/shm/echo && /dev/shm/echo it runs there",
    ],
    "The user's primary group": [
        "user-by-number: grep Groups: /proc/self/status",
        "user-and-group-by-number: id -u; id -g; grep Groups: /proc/self/status",
        "user-and-group-by-name: id -u; id -g; grep Groups: /proc/self/status",
        "images-user-by-number: id -u; id -g; grep Groups: /proc/self/status; echo $HOME",
    ],
    "Mode and owner of a `tmpfs`": ["read-only-with-room: touch /tmp/x /run/x && stat -c '%a %u %n' /tmp /run"],
    "Single files, configs and secrets": [
        "single-files: cat /etc/app/app.conf; stat -c '%a %u' /etc/app/app.conf /etc/app",
        "secrets-and-configs: stat -c '%a %u' /run/secrets/word /etc/conf",
    ],
    "`sysctls` outside `net.`": ["kernel-settings-as-a-list: cat /proc/sys/kernel/shmmni"],
    "A script without `#!` as the command": ["command-without-a-first-line"],
    "Process 1 without a handler for the stop signal": ["stopped-without-a-trap"],
}
"""Maps each row of the manual's table of differences to the cases whose output differs for that reason."""


@pytest.fixture
def engine(fofoca: CommandLine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LabEngine]:
    if MISSING:
        pytest.skip(f"not installed: {', '.join(MISSING)}")
    fofoca.ok("lab", "up", "--nodes", 1)
    monkeypatch.setenv("FOFOCA_LAB", fofoca.lab)
    lab = state.load()
    assert lab is not None
    engine = LabEngine(fofoca, lab)
    engine.import_images(tmp_path)
    yield engine
    fofoca("lab", "down")


def test_container_environment_matches_docker_reference(engine: LabEngine, tmp_path: Path) -> None:
    answers = run_cases(engine, tmp_path / "asked")
    reference = read_reference(ANSWERS)
    # Newer systemd releases try to enable core dumps, which a task gets only on request.
    answers["systemd"] = re.sub("Failed to set RLIMIT_CORE: .*\n", "", answers["systemd"])
    # The image contains this host's systemd, which on Debian 13 first resets its terminal.
    answers["systemd"] = answers["systemd"].removeprefix("\x1b[!p\x1b]104\x07\x1b[?7h")
    known_to_differ = {question for questions in KNOWN_DIFFERENCES.values() for question in questions}
    assert set(answers) == set(reference)
    differing = {question for question in reference if answers[question] != reference[question]}
    assert {question: (answers[question], reference[question]) for question in differing - known_to_differ} == {}
    # Some of a row's cases may match Docker with another release of BusyBox.
    assert {row for row, questions in KNOWN_DIFFERENCES.items() if differing.isdisjoint(questions)} == set()


def test_manual_lists_every_difference_from_docker() -> None:
    assert set(KNOWN_DIFFERENCES) <= rows_of(DOCS)
