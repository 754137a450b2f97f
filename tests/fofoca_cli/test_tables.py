"""Tests for table output to terminals and pipes."""

import pytest

from fofoca_cli import output

HEAD = ["NODE", "TASKS", "NOTE"]
ROWS = [["n1", 12, "queue leader, rack=a, zone=north-of-the-river"], ["n2", 3, ""]]


def printed(capsys: pytest.CaptureFixture[str]) -> list[str]:
    output.print_table(HEAD, ROWS)
    return capsys.readouterr().out.splitlines()


def test_piped_table_has_one_line_per_row(capsys):
    assert [len(line.split()) for line in printed(capsys)] == [3, 6, 2]


@pytest.mark.parametrize("columns", [30, 45, 80])
def test_terminal_output_wraps_to_width_without_losing_text(capsys, monkeypatch, columns):
    whole = sorted(" ".join(printed(capsys)).split())
    monkeypatch.setattr(output, "terminal_columns", lambda: columns)
    lines = printed(capsys)
    assert max(map(len, lines)) <= columns
    assert sorted("".join("".join(lines).split())) == sorted("".join(whole))
