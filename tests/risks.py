"""Repeat a command that was refused because of a risk."""

from collections.abc import Sequence


def with_named_options(words: Sequence[str], refusal: str) -> tuple[str, ...]:
    """Return a command line with the options that its refusal names, in front of any `--`."""
    options = refusal.rpartition("To continue anyway, add ")[2].partition(".")[0].split()
    end = words.index("--") if "--" in words else len(words)
    return *words[:end], *options, *words[end:]
