"""Derive a job's name from free text, such as a program's name or a Slurm job name."""

from __future__ import annotations

import re
import unicodedata

NAME_LENGTH_MAX = 63


def job_name(text: str) -> str:
    """Convert any text to the most similar valid job name."""
    letters = unicodedata.normalize("NFKD", text)
    plain = re.sub(r"[^A-Za-z0-9._-]+", "-", "".join(char for char in letters if not unicodedata.combining(char)))
    return plain.lstrip("._-")[:NAME_LENGTH_MAX] or "job"
