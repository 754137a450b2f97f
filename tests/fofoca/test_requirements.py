"""The forms of `pip=`."""

from importlib.metadata import version
from pathlib import Path

import pytest

from fofoca import InvalidArgument
from fofoca.requirements import FILE_BYTES_MAX, read_requirements


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_requirements_file_is_read_with_its_includes(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "more.txt").write_text("pandas[excel] ; python_version > '3'\nown-1-py3-none-any.whl")
    (tmp_path / "limits.txt").write_text("scipy<2")
    (tmp_path / "own-1-py3-none-any.whl").write_bytes(b"wheel")
    text = "# café\r\n\r\nnumpy \\\r\n  >=2  # arrays\r\n-r more.txt\r\n--constraint=limits.txt\r\n"
    (tmp_path / "requirements.txt").write_bytes(text.encode(encoding))
    read = read_requirements(tmp_path / "requirements.txt")
    assert read.lines == ["numpy >=2", "pandas[excel] ; python_version > '3'", "./own-1-py3-none-any.whl"]
    assert (read.constraints, read.distributions) == (["scipy<2"], {"own-1-py3-none-any.whl": b"wheel"})


def test_installed_versions_of_a_projects_dependencies_are_preferred(tmp_path: Path) -> None:
    (tmp_path / "pyproject.toml").write_text('[project]\ndependencies = ["httpx", "not-installed"]')
    preferences = read_requirements([tmp_path / "pyproject.toml"]).with_installed_versions().preferences
    assert {f"{name}=={version(name)}" for name in ("httpx", "httpcore")} <= set(preferences)
    assert not [preference for preference in preferences if preference.startswith(("pytest", "not-installed"))]


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("r.txt", "numpy\npandas scipy", "line 2.*one requirement"),
        ("r.txt", "-e .", "local directory"),
        ("r.txt", "-r r.txt", "cycle"),
        ("r.txt", "-r missing.txt", "cannot be read"),
        pytest.param("r.txt", "#" * (FILE_BYTES_MAX + 1), "must not exceed", id="too-large"),
        ("pyproject.toml", "[project", "not valid TOML"),
        ("pyproject.toml", "project.dependencies = ['a']\ntool.uv.index = [1]", "needs a `url`"),
        ("pyproject.toml", "[tool.poetry]", "dependencies"),
    ],
)
def test_invalid_file_is_refused(tmp_path: Path, name: str, content: str, message: str) -> None:
    (tmp_path / name).write_text(content)
    with pytest.raises(InvalidArgument, match=message):
        read_requirements(tmp_path / name)


def test_indexes_of_a_project_are_used(tmp_path: Path) -> None:
    indexes = "[{url = 'file:///extra'}, {url = 'file:///main', default = true}]"
    (tmp_path / "pyproject.toml").write_text(f"project.dependencies = ['a']\ntool.uv.index = {indexes}")
    lines = read_requirements(tmp_path / "pyproject.toml").lines
    assert lines == ["--extra-index-url file:///extra", "--index-url file:///main", "a"]


def test_source_of_one_package_is_refused(tmp_path):
    (tmp_path / "pyproject.toml").write_text("project.dependencies = ['a']\ntool.uv.sources.a.index = 'own'")
    with pytest.raises(InvalidArgument, match=r"tool\.uv\.sources"):
        read_requirements(tmp_path / "pyproject.toml")
