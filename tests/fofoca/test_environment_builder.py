"""Tests for the errors of the program that installs the packages of `pip=`."""

import pytest

from fofoca import environment_builder


def test_missing_local_index_is_named_without_advice_about_the_network(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.executable", str(tmp_path / "python"))
    monkeypatch.setattr(environment_builder, "_python_with_pip", lambda: "false")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match="missing does not exist in the task") as caught:
        environment_builder._find_uv((tmp_path / "missing").as_uri())
    assert "--online" not in str(caught.value)
