"""Code branches on error codes, never on the words of Fofoca's own messages."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from tests.style.syntax import parsed

ROOT = Path(__file__).parents[2]
PACKAGES = ("scheduler", "cluster", "sim", "node", "fofoca_cli", "fofoca")
MESSAGE = re.compile(
    r"(\b(why\w*|reason|cause|detail|refusal|warning|message|summary|error)|str\((error|problem|failure))( or )?\W*$"
)
ADAPTER = "scheduler/model/reason_tags.py"
"""This module reads the few texts that have no code."""
TEXT_METHODS = {"startswith", "endswith", "partition", "rpartition", "split", "rsplit", "find", "index"}
PATTERN_METHODS = {"match", "fullmatch", "search", "findall", "finditer", "sub"}
ALLOWED = {
    # The stored texts of earlier releases.
    "scheduler/migrations/rows.py": {"_CANCELLED_BY", "_NEVER_SATISFIED", "_PREEMPTED"},
    "node/features/backup/volumes/earlier_formats.py": {"cannot move the repository"},
    # The messages of other programs.
    "node/images/registry/client.py": {"CERTIFICATE_VERIFY_FAILED", "SSL"},
    "node/containers/runtime/lxc/shared_network.py": {"File exists"},
    "node/containers/runtime/smoke_test.py": {"Failed to mount"},
    "node/ledger/etcd/client.py": {"space exceeded"},
    "node/ledger/sqlite/database_file.py": {"decode to UTF-8"},
    "scheduler/text_encoding.py": {"Invalid enum value ", " - at `$", "_FIELD_ERROR", "_TOML_POSITION"},
    "node/api/schema/job_schema.py": {"_PATH"},
    "node/api/schema/setting_fields.py": {" - at `$."},
    "node/containers/runtime/lxc/exec_failure.py": {"NOISE"},
    "sim/planning/cluster.py": {"matching"},
    # This pattern masks numbers, and depends on no word.
    "scheduler/queries/failure_groups.py": {"_NUMBER"},
    # Slurm's reason codes.
    "fofoca_cli/slurm/commands/sacct.py": {"NOT_ELIGIBLE"},
    "fofoca_cli/slurm/limit_reasons.py": {"_IRREGULAR"},
    "fofoca_cli/slurm/commands/sprio.py": {"JobHeld"},
    "fofoca_cli/slurm/jobs.py": {"JobHeld"},
}


def matched_texts(tree: ast.AST) -> Iterator[str]:
    """Yield the literals, and the names of the constants and patterns, that are searched for in a message."""
    for node in ast.walk(tree):
        match node:
            case ast.Compare(left=wanted, ops=[ast.In() | ast.NotIn()], comparators=[subject]):
                pass
            case ast.Call(func=ast.Attribute(value=subject, attr=method), args=[wanted, *_]) if method in TEXT_METHODS:
                pass
            case ast.Call(func=ast.Attribute(value=ast.Name(id="re")), args=[wanted, *_, subject]):
                pass
            case ast.Call(func=ast.Attribute(value=wanted, attr=method), args=[*_, subject]) if (
                method in PATTERN_METHODS
            ):
                pass
            case _:
                continue
        if not MESSAGE.search(ast.unparse(subject)):
            continue
        candidates = wanted.elts if isinstance(wanted, ast.Tuple) else [wanted]
        for candidate in candidates:
            if isinstance(candidate, ast.Constant):
                yield candidate.value
            elif isinstance(candidate, ast.Name) and candidate.id.isupper():
                yield candidate.id


def test_no_code_searches_a_message_for_words() -> None:
    matches = [
        (name, text)
        for package in PACKAGES
        for path in sorted((ROOT / package).rglob("*.py"))
        for name in [path.relative_to(ROOT).as_posix()]
        for text in matched_texts(parsed(path))
        if name != ADAPTER and text not in ALLOWED.get(name, ())
    ]
    assert not matches, "Give the error a code (node/base/errors.py), and compare that."


def test_every_form_of_search_is_detected() -> None:
    source = """
'full' in str(error); job['reason'].startswith(('a b', 'c')); 'x' in labels; error.code == 'busy'
(result.error or '').startswith(PREFIX); _PATTERN.search(message); re.match('d', why); str(problem).partition('e')
"""
    assert list(matched_texts(ast.parse(source))) == ["full", "a b", "c", "PREFIX", "_PATTERN", "d", "e"]


def test_reasons_name_another_job_only_in_a_form_that_can_be_hidden() -> None:
    other_job = re.compile(r"job \{[\w.]+\.job\}")
    # Only operators see the plan of a rebalance.
    paths = (path for path in (ROOT / "scheduler").rglob("*.py") if "rebalance" not in str(path.relative_to(ROOT)))
    unmarked = [path.name for path in paths if other_job.search(path.read_text())]
    assert not unmarked, "Use for_job or past_job from scheduler/model/reasons.py."
