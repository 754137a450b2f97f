"""Tables as people and programs read them."""

from __future__ import annotations

import pytest

from node.cli import output

HEAD = ["NODE", "TASKS", "NOTE"]
ROWS = [["n1", 12, "queue leader, rack=a, zone=north-of-the-river"], ["n2", 3, ""]]


def printed(capsys: pytest.CaptureFixture[str]) -> list[str]:
    output.print_table(HEAD, ROWS)
    return capsys.readouterr().out.splitlines()


def test_a_pipe_gets_each_row_on_one_line(capsys):
    assert [len(line.split()) for line in printed(capsys)] == [3, 6, 2]


@pytest.mark.parametrize("columns", [30, 45, 80])
def test_a_terminal_gets_no_line_that_it_would_break_and_no_word_less(capsys, monkeypatch, columns):
    whole = sorted(" ".join(printed(capsys)).split())
    monkeypatch.setattr(output, "terminal_columns", lambda: columns)
    lines = printed(capsys)
    assert max(map(len, lines)) <= columns
    assert sorted("".join("".join(lines).split())) == sorted("".join(whole))
