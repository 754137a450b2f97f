"""Parse and format the array and constraint expressions of a submission.

Arrays:

    3                   a single index
    0-9                 a range
    1-10:2              a range with a step (1, 3, 5, 7, 9)
    0-99999%200         at most 200 tasks at a time
    1-5,7,20-30%2       a list

Constraints:

    disk=ssd, disk!=ssd
    rack in (a, b), rack not in (a, b)
    gpu                 the node has the label
    !gpu                the node does not have the label

Combine constraints with & and |, which are evaluated from left to right unless there are parentheses: `ssd & (rack=a |
rack=b)`.
"""

import re
from functools import lru_cache

import msgspec

from node.base.errors import InvalidValue
from node.base.notation.task_ranges import format_ranges, parse_ranges
from scheduler.model.job import MAX_TASKS_PER_JOB, ArrayRange, Constraint, Operator

TASK_INDEX_MAX = 2**31 - 1
ARRAY_EXPECTED = "Use FIRST-LAST[:STEP][%AT_ONCE], such as 0-9, 1-10:2 or 0-99999%200, or a list such as 1-5,7%2."
CONSTRAINT_EXPECTED = (
    "Use LABEL=VALUE, LABEL!=VALUE, LABEL in (A,B), LABEL not in (A,B), LABEL or !LABEL. "
    "Combine them with &, | and parentheses."
)
CONSTRAINT_LENGTH_MAX = 1_024
CONSTRAINT_CLAUSES_MAX = 32
CONSTRAINT_DEPTH_MAX = 16

_ARRAY = re.compile(r"(\d{1,10})(?:-(\d{1,10})(?::(\d{1,10}))?)?(?:%(\d{1,10}))?", re.ASCII)
_WORD = r"[A-Za-z0-9](?:[A-Za-z0-9_./-]{0,61}[A-Za-z0-9])?"
_EQUALS = re.compile(rf"({_WORD})\s*(!?=)\s*({_WORD})", re.ASCII)
_IN = re.compile(rf"({_WORD})\s+(not\s+)?in\s*\(\s*({_WORD}(?:\s*,\s*{_WORD})*)\s*\)", re.ASCII)
_EXISTS = re.compile(rf"(!?)\s*({_WORD})", re.ASCII)
_SPACE = re.compile(r"\s*")

Clauses = tuple[tuple[Constraint, ...], ...]
"""Conjunctive normal form: at least one condition of every clause must be met."""


def parse_array(text: str) -> ArrayRange:
    """Parse an array expression. Raises InvalidValue."""
    if "," in text:
        return _list(text)
    match = _ARRAY.fullmatch(text.strip()) if len(text) < 64 else None
    if match is None:
        raise InvalidValue("array", text, ARRAY_EXPECTED)
    first_text, last_text, step_text, throttle_text = match.groups()
    first = int(first_text)
    last = int(last_text) if last_text else first
    step = int(step_text) if step_text else 1
    if last < first or step < 1 or last > TASK_INDEX_MAX or throttle_text == "0":
        raise InvalidValue("array", text, ARRAY_EXPECTED)
    array = ArrayRange(first, last, step, int(throttle_text or 0))
    if len(array) > MAX_TASKS_PER_JOB:
        raise InvalidValue("array", text, f"An array can have at most {MAX_TASKS_PER_JOB:,} tasks.")
    return array


def _list(text: str) -> ArrayRange:
    """Parse an array in list form, such as `1-5,7%2`."""
    listed, percent, at_once = text.strip().partition("%")
    ranges = parse_ranges(listed, "array")
    first, _ = ranges[0]
    _, last = ranges[-1]
    is_throttle_valid = re.fullmatch(r"[0-9]{1,10}", at_once) and int(at_once) > 0
    if (percent and not is_throttle_valid) or last > TASK_INDEX_MAX:
        raise InvalidValue("array", text, ARRAY_EXPECTED)
    listed_ranges = ranges if len(ranges) > 1 else ()
    array = ArrayRange(first, last, step=1, throttle=int(at_once or 0), listed=listed_ranges)
    if len(array) > MAX_TASKS_PER_JOB:
        raise InvalidValue("array", text, f"An array can have at most {MAX_TASKS_PER_JOB:,} tasks.")
    return array


@lru_cache(maxsize=1_000)
def parse_constraints(text: str, length_max: int = CONSTRAINT_LENGTH_MAX) -> tuple[Constraint, ...]:
    """Parse an expression into constraints on a node's labels, all of which must be met. Raises InvalidValue."""
    if len(text) > length_max:
        raise InvalidValue("constraints", text, f"Use at most {length_max:,} characters.")
    reader = _ConstraintParser(text)
    try:
        clauses = reader.read()
    except ValueError as error:
        raise InvalidValue("constraints", text, str(error)) from None
    return tuple(_any_of(clause) for clause in clauses)


class _ConstraintParser:
    """Parses conditions with &, | and parentheses into clauses.

    As in Slurm, operators apply strictly from left to right.
    """

    def __init__(self, text: str) -> None:
        self._text = text.strip()
        self._position = 0

    def read(self, depth: int = 0) -> Clauses:
        """Parse up to the end of the text or the parenthesis that closes this subexpression."""
        if depth > CONSTRAINT_DEPTH_MAX:
            raise ValueError(f"Use at most {CONSTRAINT_DEPTH_MAX} levels of nested parentheses.")
        clauses = self._operand(depth)
        while self._peek() in ("&", "|"):
            sign = self._peek()
            self._position += 1
            right_clauses = self._operand(depth)
            if sign == "&":
                clauses = tuple(dict.fromkeys(clauses + right_clauses))
            else:
                # Distribute | over &, so that (a & b) | c becomes (a | c) & (b | c).
                combined = (tuple(dict.fromkeys(left + right)) for left in clauses for right in right_clauses)
                clauses = tuple(dict.fromkeys(combined))
            if len(clauses) > CONSTRAINT_CLAUSES_MAX:
                raise ValueError(
                    "The expression is too complex. Use fewer alternatives that combine several conditions."
                )
        terminator = ")" if depth else ""
        if self._peek() != terminator:
            raise ValueError(CONSTRAINT_EXPECTED)
        return clauses

    def _peek(self) -> str:
        """Skip whitespace and return the next character without consuming it, or "" at the end."""
        space = _SPACE.match(self._text, self._position)
        if space:
            self._position = space.end()
        return self._text[self._position : self._position + 1]

    def _operand(self, depth: int) -> Clauses:
        if self._peek() == "(":
            self._position += 1
            clauses = self.read(depth + 1)
            self._position += 1
            return clauses
        for pattern, build_constraint in _CONDITIONS:
            if match := pattern.match(self._text, self._position):
                self._position = match.end()
                return ((build_constraint(match),),)
        raise ValueError(CONSTRAINT_EXPECTED)


def _compared(match: re.Match[str]) -> Constraint:
    label, sign, value = match.groups()
    operator = Operator.IN if sign == "=" else Operator.NOT_IN
    return Constraint(label, operator, (value,))


def _listed(match: re.Match[str]) -> Constraint:
    label, negation, listed = match.groups()
    values = tuple(value.strip() for value in listed.split(","))
    return Constraint(label, Operator.NOT_IN if negation else Operator.IN, values)


def _present(match: re.Match[str]) -> Constraint:
    negation, label = match.groups()
    return Constraint(label, Operator.ABSENT if negation else Operator.EXISTS)


_CONDITIONS = ((_EQUALS, _compared), (_IN, _listed), (_EXISTS, _present))


def _any_of(clause: tuple[Constraint, ...]) -> Constraint:
    """Combine a clause into one constraint that is met if any of its conditions is met.

    Values for the same label are merged.
    """
    values: dict[str, list[str]] = {}
    for constraint in clause:
        if constraint.operator is Operator.IN:
            values.setdefault(constraint.label, []).extend(constraint.values)
    merged = [Constraint(label, Operator.IN, tuple(dict.fromkeys(listed))) for label, listed in values.items()]
    unmerged = [constraint for constraint in clause if constraint.operator is not Operator.IN]
    first, *others = merged + unmerged
    if not others:
        return first
    return msgspec.structs.replace(first, others=tuple(others))


def format_array(array: ArrayRange) -> str:
    """Format an array as an expression such as `0-9:3%2`."""
    text = format_ranges(array.listed or ((array.first, array.last),))
    if array.step > 1:
        text += f":{array.step}"
    if array.throttle:
        text += f"%{array.throttle}"
    return text
