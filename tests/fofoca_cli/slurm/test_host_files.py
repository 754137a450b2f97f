"""Read host names from files in the formats that common editors save."""

from pathlib import Path

import pytest

from fofoca_cli.slurm.options.host_files import expand_host_files
from node.base.errors import InvalidValue


@pytest.mark.parametrize(
    "content",
    [
        b"n1\nn[3-4]\n",
        b"n1, n[3-4]",
        b"\xef\xbb\xbf# mine\r\nn1  # the old one\r\n\r\nn[3-4]\r\n",
        "n1\nn[3-4]\n".encode("utf-16"),
    ],
    ids=["lines", "commas", "Notepad", "PowerShell"],
)
def test_host_file_is_replaced_by_its_hosts(content: bytes, tmp_path: Path) -> None:
    path = tmp_path / "hosts"
    path.write_bytes(content)
    assert expand_host_files({"nodefile": str(path), "exclude": str(path), "ntasks": "2"}) == {
        "nodelist": "n1,n[3-4]",
        "exclude": "n1,n[3-4]",
        "ntasks": "2",
    }


def test_host_list_is_not_read_as_file_and_unusable_file_is_rejected(tmp_path: Path) -> None:
    assert expand_host_files({"nodelist": "n1,n2"}) == {"nodelist": "n1,n2"}
    (tmp_path / "empty").write_text("# none\n")
    for path, expected_error in (
        (tmp_path / "empty", "contains no host names"),
        (tmp_path, "Is a directory"),
        ("./no", "No such file"),
    ):
        with pytest.raises(InvalidValue, match=expected_error):
            expand_host_files({"nodelist": str(path)})
