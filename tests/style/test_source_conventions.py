"""Check source conventions: size limits, module docstrings, no unfinished work, and pinned requirements."""

import ast
import re
import subprocess
import tomllib
from pathlib import Path

import pytest

from tests.style.syntax import all_nodes, parsed

ROOT = Path(__file__).parents[2]
SOURCES = sorted(
    path
    for package in ("scheduler", "cluster", "sim", "node", "fofoca_cli", "fofoca")
    for path in (ROOT / package).rglob("*.py")
)
FUNCTION_LINES_MAX = 70
FILE_LINES_MAX = 650
UNFINISHED_MARKER = re.compile(r"\b(TO" + r"DO|FIX" + r"ME|X" + r"XX|Not" + r"ImplementedError)\b")


def relative_name(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def code_lines(path: Path) -> set[int]:
    """Return the numbers of the lines that are not docstrings or comments, so that size limits do not punish prose."""
    numbers = {number for number, line in enumerate(path.read_text().splitlines(), 1) if line.lstrip()[:1] != "#"}
    for node in all_nodes(path):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            numbers -= set(range(node.lineno, node.end_lineno + 1))
    return numbers


@pytest.mark.slow
def test_no_function_exceeds_line_limit() -> None:
    violations = []
    for path in SOURCES:
        code = code_lines(path)
        for node in all_nodes(path):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                lines = len(code.intersection(range(node.lineno, node.end_lineno + 1)))
                if lines > FUNCTION_LINES_MAX:
                    violations.append(f"{relative_name(path)}:{node.lineno} {node.name}: {lines} lines")
    assert not violations


def test_no_file_exceeds_line_limit() -> None:
    lengths = {relative_name(path): len(code_lines(path)) for path in SOURCES}
    assert {name: count for name, count in lengths.items() if count > FILE_LINES_MAX} == {}


def test_every_module_has_docstring() -> None:
    violations = [
        relative_name(path) for path in SOURCES if path.read_text().strip() and not ast.get_docstring(parsed(path))
    ]
    assert not violations


def test_no_source_has_unfinished_work_markers() -> None:
    violations = [
        f"{relative_name(path)}:{number}"
        for path in SOURCES
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if UNFINISHED_MARKER.search(line)
    ]
    assert not violations


def test_test_directories_are_not_packages() -> None:
    files = sorted((ROOT / "tests").rglob("*.py"))
    assert not [relative_name(path) for path in files if path.name == "__init__.py"]


@pytest.mark.parametrize("folder", ["requirements", "docs", "tools", ".ci", "Makefile", "README.md", "pyproject.toml"])
def test_no_file_names_package_registry_host(folder: str) -> None:
    hosts = re.compile(r"(py" + r"pi\.org|python" + r"hosted\.org|--(extra-)?index" + r"-url|--trusted" + r"-host)")
    paths = [ROOT / folder] if (ROOT / folder).is_file() else sorted((ROOT / folder).rglob("*"))
    for path in paths:
        # Tests that import a tool leave bytecode beside it.
        if path.is_file() and path.suffix not in (".svg", ".png", ".pyc"):
            host = hosts.search(path.read_text())
            assert host is None or path.name == "pin-requirements", f"{relative_name(path)}: {host}"


def test_every_requirement_is_pinned_with_hash() -> None:
    for name in ("run.txt", "build.txt", "development.txt", "docs.txt"):
        text = (ROOT / "requirements" / name).read_text().replace("\\\n", " ")
        pins = [line for line in text.splitlines() if line.strip() and not line.lstrip().startswith("#")]
        assert pins
        assert [pin for pin in pins if "==" not in pin or "--hash=sha256:" not in pin] == []


def test_every_project_dependency_is_pinned() -> None:
    """Environments are built from the pins alone."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    dependencies = {
        re.split(r"[^A-Za-z0-9._-]", requirement)[0].lower().replace(".", "-")
        for requirement in project["dependencies"]
    }
    pinned = re.findall(r"^([a-z0-9._-]+)==", (ROOT / "requirements/run.txt").read_text(), re.MULTILINE)
    assert dependencies <= set(pinned)


def test_development_pins_include_runtime_pins() -> None:
    def pins(name: str) -> set[str]:
        text = (ROOT / "requirements" / name).read_text()
        return set(re.findall(r"^([a-z0-9._-]+==\S+)", text, re.MULTILINE | re.IGNORECASE))

    assert pins("run.txt") <= pins("development.txt")


def test_only_declared_packages_are_at_top_level() -> None:
    """Git must track only the intended top-level packages, so that nothing else is importable by accident."""
    tracked = subprocess.run(
        ["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=False
    ).stdout.splitlines()
    if not tracked:
        pytest.skip("not a git checkout")
    tops = {name.split("/")[0] for name in tracked if name.endswith(".py")}
    tops -= {"_fofoca_main.py", "examples"}
    assert tops <= {
        "scheduler",
        "cluster",
        "sim",
        "node",
        "fofoca_cli",
        "fofoca",
        "tests",
        "benchmarks",
        "docs",
        "tools",
    }


def test_no_file_has_the_markers_of_a_merge_conflict() -> None:
    marked = [path for path in (ROOT / "docs").rglob("*.md") if re.search(r"^(<{7}|>{7}) ", path.read_text(), re.M)]
    assert not marked


@pytest.mark.slow
def test_fields_do_not_load_lazy_imports() -> None:
    """Dataclasses, named tuples and structs evaluate their annotations at once, so a lazy type must be quoted."""
    violations = []
    for path in SOURCES:
        body = parsed(path).body
        imports = [node for node in body if getattr(node, "is_lazy", False)]
        slow = [node for node in imports if getattr(node, "module", "") not in ("collections.abc", "fofoca.documents")]
        lazy = {alias.asname or alias.name for node in slow for alias in node.names}
        classes = [node for node in body if isinstance(node, ast.ClassDef) and (node.bases or node.decorator_list)]
        for field in (field for node in classes for field in node.body if isinstance(field, ast.AnnAssign)):
            if lazy & {name.id for name in ast.walk(field.annotation) if isinstance(name, ast.Name)}:
                violations.append(f"{path.relative_to(ROOT)}:{field.lineno}")
    assert not violations
