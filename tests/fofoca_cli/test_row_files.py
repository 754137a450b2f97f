"""Tests that --each-row and --each-line read files as people save them."""

import pytest

from fofoca_cli.options.rows import read_rows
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
        "\ufeffid;rate\r\n007;1,50\r\n;\r\n",
        "id\trate\r\n007\t1,50".encode("utf-16"),
        '#TYPE System.Management.Automation.PSCustomObject\r\n"id","rate"\r\n"007","1,50"\r\n',
        'sep=;\nid;rate\n\n007;"1,50"\n',
        'id, rate\n007, "1,50"\n',
        'id,rate,,\n007,"1,50",,\n',
    ],
)
def test_values_stay_text_in_every_dialect(tmp_path, content):
    assert read(tmp_path, content) == {"columns": ["id", "rate"], "values": [["007", "1,50"]]}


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
        ("Rates,,\na,b,c\n1,2,3\n", "remove titles"),
        ('a,b\n1,"2\n3,4\n', "line 2 is not valid CSV"),
        ("a,b\n1,2\na,b\n", "line 3 repeats the header"),
        (b"a\nS\xe3o\n", "save the file as UTF-8"),
        pytest.param("a\n" + "x\n" * (ROWS_MAX + 1), "more than 100,000 rows", id="too-many"),
    ],
)
def test_ambiguous_file_is_refused_with_its_cause(tmp_path, content, message):
    with pytest.raises(CommandError, match=message):
        read(tmp_path, content)
