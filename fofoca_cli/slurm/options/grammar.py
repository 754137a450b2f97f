"""Translate option values for which Slurm accepts more forms than Fofoca's own parsers."""

import re

from fofoca.job_syntax import MAIL_TYPE_EVENTS
from node.base.notation.job_syntax import parse_mail_types

_FEATURE_SIGNS = {",": "&", ":": "="}


def array_expression(text: str) -> str:
    """Return --array without the optional brackets around its indices, and without `%0`, which means no limit."""
    return re.sub(r"^\[([^\[\]]+)\](?=%|$)", r"\1", text.strip()).removesuffix("%0")


def feature_expression(text: str) -> str:
    """Return --constraint with `a&b` for `a,b`, and the label `GPU_MEM=12GB` for the feature `GPU_MEM:12GB`."""
    # Fofoca's own `LABEL in (A,B)` keeps its commas.
    return re.sub(r"\sin\s*\([^()]*\)|[,:]", lambda match: _FEATURE_SIGNS.get(match[0], match[0]), text.strip())


def ignored_mail_types(text: str) -> list[str]:
    """Return the unknown words of --mail-type. As in Slurm, they are an error only if the list has no other word."""
    words = _mail_words(text)
    unknown = [word for word in words if word not in MAIL_TYPE_EVENTS]
    return unknown if unknown != words else []


def mail_events(text: str) -> list[str]:
    """Return the events that --mail-type selects. Raises InvalidValue if it names none."""
    known = [word for word in _mail_words(text) if word in MAIL_TYPE_EVENTS]
    return parse_mail_types(",".join(known) or text)


def _mail_words(text: str) -> list[str]:
    return [word.strip() for word in text.upper().split(",") if word.strip()]
