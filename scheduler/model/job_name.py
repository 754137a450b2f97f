"""Derive a job's name from free text, such as a program's name or a Slurm job name."""

import re
lazy import unicodedata

NAME_LENGTH_MAX = 63


def job_name(text: str) -> str:
    """Convert any text to the most similar valid job name."""
    if not text.isascii():
        text = "".join(char for char in unicodedata.normalize("NFKD", text) if not unicodedata.combining(char))
    plain = re.sub(r"[^A-Za-z0-9._-]+", "-", text)
    return plain.lstrip("._-")[:NAME_LENGTH_MAX] or "job"
