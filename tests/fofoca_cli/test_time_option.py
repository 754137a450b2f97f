"""Test the warning for a `--time` without a unit, which means seconds here but minutes in Slurm."""

import pytest

from fofoca_cli.job_body import body_of
from fofoca_cli.options.job import JobCommand, options
from fofoca_cli.support.risk_prompt import TERMINAL
from node.base.errors import InvalidValue


@pytest.fixture(autouse=True)
def no_earlier_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TERMINAL, "printed", set())


def parse_options(*arguments: str) -> dict[str, object]:
    command = JobCommand("submit")
    options(command)
    return command.make_context("submit", list(arguments)).params


@pytest.mark.parametrize("seconds", [0.5, 1, 1.5, 30, 60])
def test_small_bare_time_warns_once_and_stays_in_seconds(seconds: float, capsys: pytest.CaptureFixture[str]) -> None:
    body = body_of((), parse_options("--strict", "--time", str(seconds)))
    printed = capsys.readouterr()
    assert body["time_limit_s"] == seconds
    assert printed.out == ""
    assert printed.err.count(f"time limit {seconds} is in seconds. Write {seconds}m for minutes") == 1


@pytest.mark.parametrize("text", ["30s", "1m", "0:00:30", "0.5s", "0", "61", "60.5"])
def test_other_times_do_not_warn(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert "time_limit_s" in body_of((), parse_options("--time", text))
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("text", ["", "²"])
def test_invalid_times_are_refused_without_a_warning(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(InvalidValue):
        body_of((), parse_options("--time", text))
    assert capsys.readouterr().err == ""
