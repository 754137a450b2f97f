"""The report of a program that the operator has configured."""

import pytest
import trio

from node.base.operator_programs import run_operator_program
from node.containers.runtime.spec import DEFAULT_PATH

GUARD = ("timeout", "--signal=KILL", "600")
"""The prefix of the power programs."""


@pytest.mark.parametrize(
    ("script", "timeout_s", "report"),
    [
        ("echo fine", 600, ""),
        ("echo trying; echo no route to $0 >&2; exit 3", 600, "no route to n4 (exit code 3)"),
        ("exec sleep 600", 0.1, "no result after 0.1 s"),
    ],
)
def test_failure_is_reported_with_the_last_line_of_output(script: str, timeout_s: float, report: str) -> None:
    command = [*GUARD, "sh", "-c", script, "n4"]
    assert trio.run(run_operator_program, command, {"PATH": DEFAULT_PATH}, timeout_s) == report


def test_output_of_a_program_that_succeeds_is_logged(caplog):
    caplog.set_level("INFO")
    assert trio.run(run_operator_program, ["printf", r"packet\040sent"], {"PATH": DEFAULT_PATH}, 30) == ""
    assert "packet sent" in str([vars(record) for record in caplog.records])
