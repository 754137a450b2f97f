"""Format a message about the cluster's problems, for mail and for a webhook."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from cluster.problems.announcements import Message
from node.agent.notify.texts import chat_text

LINES_PER_KIND_MAX = 5
CAUSE_CHARS_MAX = 300


class Letter(NamedTuple):
    subject: str
    lines: list[str]
    payload: bytes


def about_changes(message: Message, cluster: str, node: str, earlier_error: str) -> Letter:
    counts = [f"{len(part)} {word}" for word, part in (("new", message.new), ("resolved", message.resolved)) if part]
    summary = f"{' and '.join(counts)} problem{'s' * (len(message.new) + len(message.resolved) > 1)}"
    new = []
    for problem in message.new:
        cause = f" Cause: {problem.cause[:CAUSE_CHARS_MAX]}" if problem.cause else ""
        new.append((str(problem.kind), f"{problem.severity.upper()}: {problem.text} {problem.instruction}{cause}"))
    resolved = [(*key.split(" ", 1), text) for key, text in message.resolved.items()]
    lines = [*_abbreviated(new), *_abbreviated((kind, f"RESOLVED: {text}") for kind, _, text in resolved)]
    if earlier_error:
        lines.append(f"An earlier message could not be delivered: {earlier_error}")
    changes = {
        "problems": message.new,
        "resolved": [{"kind": kind, "subject": subject, "text": text} for kind, subject, text in resolved],
    }
    return _letter(cluster, node, summary if counts else "its problems are sent here", lines, changes)


def as_test(cluster: str, node: str) -> Letter:
    return _letter(cluster, node, "this is a test message", [], {"problems": [], "resolved": []})


def _letter(cluster: str, node: str, summary: str, lines: list[str], changes: Mapping[str, object]) -> Letter:
    subject = f"Fofoca cluster {cluster}: {summary}"
    lines = [*lines, f"Sent by {node}. `fofoca cluster` lists all current problems."]
    payload = {"text": chat_text([subject, *lines]), "cluster": cluster, "node": node, **changes}
    return Letter(subject, lines, msgspec.json.encode(payload))


def _abbreviated(lines: Iterable[tuple[str, str]]) -> Iterator[str]:
    """Yield the first lines of each kind, because chat services refuse long texts."""
    counts: Counter[str] = Counter()
    for kind, line in lines:
        counts[kind] += 1
        if counts[kind] <= LINES_PER_KIND_MAX:
            yield line
    for kind, count in counts.items():
        if count > LINES_PER_KIND_MAX:
            yield f"... and {count - LINES_PER_KIND_MAX:,} more of the kind {kind}."
