"""Tests that --each-row and --each-line read files as people save them."""

import pytest

from fofoca_cli.options.rows import read_rows, spelled_as_in
from fofoca_cli.support.exit_codes import CommandError
from scheduler.model.row_limits import ROWS_MAX


def read(tmp_path, content, option="each-row"):
    path = tmp_path / "table"
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return read_rows(str(path), option)


@pytest.mark.parametrize(
    "content",
    [
        'id,rate\n007,"1,50"\n',
        "\ufeffid;rate\r\n007;1,50\r\n;\r\n;\r\n",
        'Rates,\n,\nid,rate\n007,"1,50"\n',
        "Rates, March\n\nid;rate\n007;1,50\n",
        'Rates\nid,rate\n007,"1,50"\n',
        '# Exported on Monday, by "Ann\nid,rate\n# 006,1\n007,"1,50"\n# The end\n',
        '```csv\nid,rate\n007,"1,50"\n```\n',
        "id\trate\r\n007\t1,50".encode("utf-16"),
        '#TYPE System.Management.Automation.PSCustomObject\r\n"id","rate"\r\n"007","1,50"\r\n',
        'sep=;\nid;rate\n\n007;"1,50"\n',
        'id, rate\n007, "1,50"\n',
        'id,rate,,\n007,"1,50",,\n',
    ],
)
def test_values_stay_text_in_every_dialect(tmp_path, content):
    assert read(tmp_path, content) == {"columns": ["id", "rate"], "values": [["007", "1,50"]]}


@pytest.mark.parametrize(
    ("content", "rows"),
    [
        ('flags\r\n""\r\n-O2\r\n', [["flags"], [""], ["-O2"]]),
        ("a,b\n,\n-O2,-g\n,\n", [["a", "b"], ["", ""], ["-O2", "-g"], ["", ""]]),
        ("PAR1,PAR2\n0.1,5\n", [["PAR1", "PAR2"], ["0.1", "5"]]),
        (b"city\nS\xe3o\n", [["city"], ["São"]]),
        ("reduce,rate\nmean,1\nmax,1\nsum,1\n", [["reduce", "rate"], ["mean", "1"], ["max", "1"], ["sum", "1"]]),
        ("depth,leaves\nNone,None\n3,8\n", [["depth", "leaves"], ["None", "None"], ["3", "8"]]),
        ("max depth,max leaves\nNone,None\n3,8\n", [["max depth", "max leaves"], ["None", "None"], ["3", "8"]]),
        ("colour\n#f00\n#0f0\n", [["colour"], ["#f00"], ["#0f0"]]),
        ('text\n"# a"\n"b\n\n# c"\n', [["text"], ["# a"], ["b\n\n# c"]]),
        ("# of nodes,rate\n1,2\n", [["# of nodes", "rate"], ["1", "2"]]),
        ("command\na|b\nc|d\n", [["command"], ["a|b"], ["c|d"]]),
        ('Rates of March\n""\nrate\n1\n2\n', [["rate"], ["1"], ["2"]]),
        ('my flags\n""\n-O2\n-O3\n', [["my flags"], [""], ["-O2"], ["-O3"]]),
        ("rate\n0,5\n1,5\n", [["rate"], ["0,5"], ["1,5"]]),
        (",a\n0,x\n", [["index", "a"], ["0", "x"]]),
    ],
)
def test_every_row_gets_a_task(tmp_path, content, rows):
    assert read(tmp_path, content) == {"columns": rows[0], "values": rows[1:]}


def test_skipped_lines_and_guesses_are_reported(tmp_path, capsys):
    read(tmp_path, "März\n\na,b\n# 1,2\n,\n3,4\n,\n,\n".encode("cp1252"))
    errors = capsys.readouterr().err
    for note in ("Windows-1252", "header is in line 3", "such as line 4", "Line 5 gets a task", "from line 7"):
        assert note in errors


def test_columns_take_the_spelling_of_the_command():
    command = ["{rate}", '"$FOFOCA_ROW_batch_size"', "{n}", "{{seed}}", "${day}", "{x}", "$FOFOCA_ROW_X"]
    columns = ["RATE", "Batch Size", "N", "n", "Seed", "Day", "X"]
    assert spelled_as_in(command, columns) == ["rate", "batch_size", "N", "n", "Seed", "Day", "X"]


def test_lines_keep_their_spaces_and_quotes(tmp_path):
    assert read(tmp_path, ' a "b",c \r\n\r\n#d\n', "each-line")["values"] == [[' a "b",c '], ["#d"]]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("", "has no rows"),
        ("a,b\n", "has no rows"),
        ("1,2\n3,4\n", "add a first line that names the columns"),
        ("a,a\n1,2\n", "same column name twice"),
        ("a,b\n1,2\n1,2,3\n", "values in line 3 do not match"),
        ("name\nSmith, John\nDoe, Jane\n", "values in line 2 do not match"),
        ("a,b\n1,2,3\n4,5,6\n", "values in line 2 do not match"),
        ("Rates\n\nrate\n1\n2\n", "header could be line 1 or line 3"),
        ("Rates, March\na,b\n1,2\n", "header could be line 1 or line 2"),
        ("a,b\n1,2\n#3,4\n", "line 3 could be a comment or a row"),
        ("name,time,mass\n,s,(kg)\nx,1,2\n", "line 2 seems to be a row of units"),
        ("name,n\nx,1\ny,2\nTotal,3\n", "line 4 seems to be a row of totals"),
        ("name,n\nx,1\ny,2\nTotal,3\n,\n", "line 4 seems to be a row of totals"),
        ("name,n\nx,1\ny,2\nAll,3\n", "line 4 seems to be a row of totals"),
        ("name;n\nx;1\ny;2\nSumme;3\n", "line 4 seems to be a row of totals"),
        ("dose,rate\nmg/L,[1/s]\n1,2\n3,4\n", "line 2 seems to be a row of units"),
        ("length,mass\nm,kg\n1,2\n3,4\n", "line 2 seems to be a row of units"),
        ("name,n,day\nx,1,Monday\nTotal,1,\n", "line 3 seems to be a row of totals"),
        ("name,n\nx,1\nSource: our survey,\n", "line 3 seems to be a note"),
        ('a,b\n1,"2\n3,4\n', "line 2 is not valid CSV"),
        ("a,b\n1,2\na,b\n", "line 3 repeats the header"),
        (b"PK\x03\x04" + bytes(99), "is not a text file"),
        (b"a\n\x81\xe3\n", "line 2 is not valid UTF-8"),
        pytest.param("a\n" + "x\n" * (ROWS_MAX + 1), "more than 100,000 rows", id="too-many"),
    ],
)
def test_ambiguous_file_is_refused_with_its_cause(tmp_path, content, message):
    with pytest.raises(CommandError, match=message):
        read(tmp_path, content)
