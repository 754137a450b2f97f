"""Measure the share of the statements inside functions that simulations execute. Imports do not count."""

import ast
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
PACKAGES = ("scheduler", "cluster", "node/api", "node/driver", "node/store", "node/operations")
FILES_SHOWN = 12
_active: list[Any] = []


def save() -> None:
    """Write the measurements of a forked process, if there are any."""
    for measurement in _active:
        measurement.save()


@contextmanager
def measured() -> Iterator[None]:
    """Measure this process and the simulations that it forks, and then print a report."""
    import coverage

    with tempfile.TemporaryDirectory() as directory:
        patterns = [f"{ROOT / package}/*" for package in PACKAGES]
        measurement = coverage.Coverage(f"{directory}/data", data_suffix=True, include=patterns, config_file=False)
        _active.append(measurement)
        with measurement.collect():
            yield
        measurement.combine()
        for package in PACKAGES:
            counts = {path: _count(measurement, path) for path in (ROOT / package).rglob("*.py")}
            missed, total = map(sum, zip(*counts.values(), strict=True))
            print(f"{package}: {1 - missed / total:.1%} of {total} statements")
            for path in sorted(counts, key=counts.get, reverse=True)[:FILES_SHOWN]:
                print(f"    {path.relative_to(ROOT)}: {counts[path][0]} of {counts[path][1]} not executed")


def _count(measurement: Any, path: Path) -> tuple[int, int]:
    """Return the numbers of missed statements and of all statements in a file's functions."""
    inside = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            inside.update(range(node.body[0].lineno, node.end_lineno + 1))
    _, statements, _, missed, _ = measurement.analysis2(str(path))
    return len(inside.intersection(missed)), len(inside.intersection(statements))
