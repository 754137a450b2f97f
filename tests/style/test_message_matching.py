"""Code branches on error codes, never on the words of Fofoca's own messages."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from tests.style.syntax import parsed

ROOT = Path(__file__).parents[2]
PACKAGES = ("scheduler", "cluster", "sim", "node", "fofoca")
MESSAGE = re.compile(r"str\((error|problem|failure)\)|\b(why|reason|detail|refusal|warning|message|summary)\b")
ALLOWED = {
    # The messages of other programs.
    "node/images/registry/client.py": {"CERTIFICATE_VERIFY_FAILED", "SSL"},
    "node/containers/runtime/lxc/shared_network.py": {"File exists"},
    "node/containers/runtime/smoke_test.py": {"Failed to mount"},
    "node/ledger/etcd/client.py": {"space exceeded"},
    "node/ledger/sqlite/database_file.py": {"decode to UTF-8"},
    "scheduler/text_encoding.py": {"Invalid enum value "},
    "sim/planning/cluster.py": {"matching"},
    # Slurm's reason codes.
    "node/slurm/commands/sprio.py": {"JobHeld"},
    "node/slurm/jobs.py": {"JobHeld"},
    # Released programs depend on the warning code `beyond-limit`, which covers licences and quotas alike.
    "node/slurm/submission_messages.py": {"but the cluster has"},
    # The previous release sends no code for an unknown method.
    "node/peers/rpc.py": {"there is no method"},
}


def matched_texts(tree: ast.AST) -> Iterator[str]:
    """Yield the string literals that are searched for in a message, with `in`, `startswith` or `endswith`."""
    for node in ast.walk(tree):
        match node:
            case ast.Compare(left=literals, ops=[ast.In() | ast.NotIn()], comparators=[subject]):
                pass
            case ast.Call(func=ast.Attribute(value=subject, attr="startswith" | "endswith"), args=[literals]):
                pass
            case _:
                continue
        if MESSAGE.search(ast.unparse(subject)):
            candidates = literals.elts if isinstance(literals, ast.Tuple) else [literals]
            yield from (each.value for each in candidates if isinstance(each, ast.Constant))


def test_no_code_searches_a_message_for_words() -> None:
    matches = [
        (name, text)
        for package in PACKAGES
        for path in sorted((ROOT / package).rglob("*.py"))
        for name in [path.relative_to(ROOT).as_posix()]
        for text in matched_texts(parsed(path))
        if text not in ALLOWED.get(name, ())
    ]
    assert not matches, "Give the error a code (node/base/errors.py), and compare that."


def test_both_forms_of_search_are_detected() -> None:
    source = "'full' in str(error); job['reason'].startswith(('a b', 'c')); 'x' in labels; error.code == 'busy'"
    assert list(matched_texts(ast.parse(source))) == ["full", "a b", "c"]
