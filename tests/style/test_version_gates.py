"""A gate names a fixed cluster version, so that a later upgrade does not turn its feature off again."""

import ast
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
MOVING_NAMES = {"CURRENT", "PREVIOUS", "RELEASES"}
NEGOTIATION = {
    "node/ledger/sqlite/database_file.py",
    "node/version/local.py",
    "node/version/monitor.py",
    "node/version/releases.py",
    "scheduler/components.py",
    "scheduler/scheduler.py",
}
"""The modules that negotiate the version, or use the current one as a default."""
DURING_THE_NEXT_UPGRADE = """
import importlib, sys
from scheduler.model import cluster_version

active = cluster_version.ActiveVersion(cluster_version.CURRENT)
cluster_version.PREVIOUS += 1
cluster_version.CURRENT += 1

from scheduler.model.options import OPTIONS, SERVICE_OPTIONS
from scheduler.model.settings import FIELD_VERSIONS

for option in (*OPTIONS, *SERVICE_OPTIONS):
    active.require(option.since, option.field)
for field, since in FIELD_VERSIONS.items():
    active.require(since, field)
for gate in sys.argv[1:]:
    module, expression = gate.split(":")
    active.require(eval(expression, vars(importlib.import_module(module))), gate)
assert not active.is_current
"""


def nodes_of_modules_with(word):
    """Yield the path and each syntax node of the product's modules that contain a word."""
    for package in ("cluster", "fofoca", "fofoca_cli", "node", "scheduler"):
        for path in (ROOT / package).rglob("*.py"):
            source = path.read_text()
            if word in source:
                for node in ast.walk(ast.parse(source)):
                    yield str(path.relative_to(ROOT)), node


def gates():
    """Yield each call of `allows` or `require` with a constant version, as MODULE:EXPRESSION."""
    for method in ("version.allows", "version.require"):
        for path, node in nodes_of_modules_with(f"{method}("):
            if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(method):
                expression = ast.unparse(node.args[0])
                if not expression.islower():  # A variable holds a row of the options or of FIELD_VERSIONS.
                    yield f"{path.removesuffix('.py').replace('/', '.')}:{expression}"


def errors_during_the_next_upgrade(*gates):
    command = [sys.executable, "-c", DURING_THE_NEXT_UPGRADE, *gates]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stderr


def test_only_the_negotiation_uses_the_constants_that_change_with_a_release():
    users = set()
    for path, node in nodes_of_modules_with("cluster_version"):
        if isinstance(node, ast.ImportFrom) and node.module == "scheduler.model.cluster_version":
            if MOVING_NAMES & {alias.name for alias in node.names}:
                users.add(path)
        elif isinstance(node, ast.Attribute) and node.attr in MOVING_NAMES:
            users.add(path)
    assert users <= NEGOTIATION


def test_every_feature_stays_available_during_the_next_upgrade():
    assert errors_during_the_next_upgrade(*gates()) == ""


def test_gate_on_the_current_version_would_be_found():
    assert "VersionTooLow" in errors_during_the_next_upgrade("node.version.local:CURRENT")
