"""Parse and format host lists in Slurm's notation, such as `n[1-3,7],login`."""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby

from node.base.errors import InvalidValue

HOSTS_MAX = 100_000
HOSTS_EXPECTED = "Use a list of host names, such as n1,n[2-4,7]."
_NUMBERED = re.compile(r"(.*?)(\d+)(\D*)", re.ASCII | re.DOTALL)


def expand_hosts(text: str, field: str = "nodelist") -> list[str]:
    """Return the host names in a list such as `n[1-3,7],login`, in the order given."""
    hosts: list[str] = []
    for part in _split_outside_brackets(text):
        hosts += _expand(part, text, field)
        if len(hosts) > HOSTS_MAX:
            raise InvalidValue(field, text, f"The list can have at most {HOSTS_MAX:,} hosts.")
    return hosts


def compress_hosts(hosts: Iterable[str]) -> str:
    """Format host names as a host list, sorted by name and number as in `squeue`."""
    return _format_hosts(sorted(set(map(_split_host, hosts))))


def hosts_in_order(hosts: Iterable[str]) -> str:
    """Format host names as a host list, preserving their order."""
    return _format_hosts(dict.fromkeys(map(_split_host, hosts)))


def consecutive_runs(numbers: list[int]) -> Iterator[tuple[int, int]]:
    """Yield (first, last) for each run of consecutive numbers."""
    start = 0
    for index in range(1, len(numbers) + 1):
        if index == len(numbers) or numbers[index] != numbers[index - 1] + 1:
            yield numbers[start], numbers[index - 1]
            start = index


def _split_host(host: str) -> tuple[bool, str, str, int, int]:
    """Split a host name into (has a number, prefix, suffix, width, number). Names without a number sort first."""
    match = _NUMBERED.fullmatch(host)
    if match is None:
        return False, host, "", 0, 0
    # Numbers with leading zeros keep their width. All other numbers have width 1.
    prefix, digits, suffix = match.group(1, 2, 3)
    width = len(digits) if digits.startswith("0") else 1
    return True, prefix, suffix, width, int(digits)


def _format_hosts(hosts: Iterable[tuple[bool, str, str, int, int]]) -> str:
    """Format the results of `_split_host`. Neighbours that differ only in the last item, the number, form a group."""
    groups = groupby(hosts, lambda host: host[:4])
    return ",".join(_format_group(pattern, [host[4] for host in group]) for pattern, group in groups)


def _format_group(pattern: tuple[bool, str, str, int], numbers: list[int]) -> str:
    numbered, prefix, suffix, width = pattern
    if not numbered:
        return prefix
    runs = [
        f"{first:0{width}}" + (f"-{last:0{width}}" if last > first else "") for first, last in consecutive_runs(numbers)
    ]
    inner = ",".join(runs)
    if len(numbers) == 1:
        return f"{prefix}{inner}{suffix}"
    return f"{prefix}[{inner}]{suffix}"


def _split_outside_brackets(text: str) -> list[str]:
    parts = []
    depth = 0
    start = 0
    for index, char in enumerate(text):
        if char == "[":
            depth += 1
        elif char == "]":
            depth -= 1
        elif char == "," and depth == 0:
            parts.append(text[start:index])
            start = index + 1
    return [part.strip() for part in (*parts, text[start:]) if part.strip()]


def _expand(part: str, text: str, field: str) -> list[str]:
    """Expand one name. As in Slurm, the last group varies fastest, followed by the others from left to right."""
    groups = []
    count = 1
    rest = part
    while "[" in rest:
        prefix, _, rest = rest.partition("[")
        inner, closed, rest = rest.partition("]")
        if not closed:
            raise InvalidValue(field, text, HOSTS_EXPECTED)
        groups.append([prefix + number for number in _numbers(inner, text, field)])
        count *= len(groups[-1])
        if count > HOSTS_MAX:
            raise InvalidValue(field, text, f"The list can have at most {HOSTS_MAX:,} hosts.")
    if "]" in rest or any(char.isspace() for char in rest):
        raise InvalidValue(field, text, HOSTS_EXPECTED)
    if not groups:
        return [part]
    heads = [""]
    for group in groups[:-1]:
        heads = [head + piece for piece in group for head in heads]
    return [head + piece + rest for head in heads for piece in groups[-1]]


def _numbers(inner: str, text: str, field: str) -> list[str]:
    """Expand the text between a pair of brackets."""
    numbers: list[str] = []
    for item in inner.split(","):
        first, _, last = item.partition("-")
        last = last or first
        if not (first.isdecimal() and last.isdecimal()) or int(last) - int(first) not in range(HOSTS_MAX):
            raise InvalidValue(field, text, HOSTS_EXPECTED)
        numbers += [f"{number:0{len(first)}}" for number in range(int(first), int(last) + 1)]
        if len(numbers) > HOSTS_MAX:
            raise InvalidValue(field, text, f"The list can have at most {HOSTS_MAX:,} hosts.")
    return numbers


def parse_repeated_counts(text: str) -> list[int]:
    """Undo `format_repeated_counts`."""
    groups = re.findall(r"(\d+)(?:\(x(\d{1,5})\))?", text, re.ASCII)
    return [int(count) for count, times in groups for _ in range(int(times or 1))]


def format_repeated_counts(counts: Sequence[int]) -> str:
    """Format counts in Slurm's run-length notation, such as `2(x3),1`."""
    parts = []
    for count, run in groupby(counts):
        times = len(list(run))
        parts.append(f"{count}(x{times})" if times > 1 else str(count))
    return ",".join(parts)
