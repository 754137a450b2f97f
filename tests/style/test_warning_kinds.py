"""Every warning passes through a function whose type requires its kind."""

import ast
from pathlib import Path

from tests.style.syntax import parsed

ROOT = Path(__file__).parents[2]
PRINTERS = {"print", "click.echo", "sys.stderr.write", "warnings.warn", "warnings.warn_explicit"}
ALLOWED = {
    "fofoca/operations.py",  # warn_caller
    "fofoca_cli/support/risk_prompt.py",  # print_warning
    "fofoca/functions/task_events.py",  # It repeats the warnings of the user's own code.
}


def test_only_the_typed_functions_print_warnings():
    printing = {
        path.relative_to(ROOT).as_posix()
        for package in ("fofoca", "fofoca_cli", "node", "sim")
        for path in (ROOT / package).rglob("*.py")
        if "warning" in path.read_text().lower()
        for call in ast.walk(parsed(path))
        if isinstance(call, ast.Call) and ast.unparse(call.func) in PRINTERS
        if "warning:" in ast.unparse(call).lower() or ast.unparse(call.func).startswith("warnings.")
    }
    assert printing == ALLOWED
