"""Tests for constraint expressions with &, | and parentheses, and for how nodes of earlier releases decode them."""

from itertools import combinations

import msgspec
import pytest
from hypothesis import given, reject
from hypothesis import strategies as st

from node.api.schema.syntax import parse_constraints
from node.base.errors import InvalidValue
from scheduler.model.job import Constraint, Operator, format_constraint
from scheduler.placement.fit import first_unmet
from scheduler.placement.requirements import describe_missing

LABELS = ("sky", "lake", "gpu")
EVERY_NODE = [dict.fromkeys(some, "") for count in range(4) for some in combinations(LABELS, count)]


def is_met(text: str, labels: dict[str, str]) -> bool:
    return first_unmet(parse_constraints(text), labels) is None


def expressions(depth: int = 3) -> st.SearchStrategy[str]:
    leaf = st.sampled_from([*LABELS, "!gpu"])
    if not depth:
        return leaf
    part = leaf | expressions(depth - 1).map(lambda text: f"({text})")
    return st.tuples(part, st.lists(st.tuples(st.sampled_from(["&", " | "]), part), max_size=3)).map(
        lambda parts: parts[0] + "".join(sign + more for sign, more in parts[1])
    )


def evaluate_as_slurm(text: str, labels: dict[str, str]) -> bool:
    """Evaluate an expression as Slurm's manual specifies: strictly from left to right, except for parentheses."""
    at = 0

    def operand() -> bool:
        nonlocal at
        if text[at] == "(":
            at += 1
            value = whole()
            at += 1
            return value
        start = at
        while at < len(text) and text[at] not in "&|) ":
            at += 1
        word = text[start:at]
        return (word.removeprefix("!") in labels) != word.startswith("!")

    def whole() -> bool:
        nonlocal at
        value = operand()
        while at < len(text) and text[at] != ")":
            sign = text[at:].lstrip()[0]
            at = at + 1 if sign == "&" else at + 3
            more = operand()
            value = value and more if sign == "&" else value or more
        return value

    return whole()


@given(expressions())
def test_expression_matches_slurm_semantics_and_round_trips(text: str) -> None:
    try:
        constraints = parse_constraints(text)
    except InvalidValue:  # too many alternatives
        reject()
    again = tuple(one for constraint in constraints for one in parse_constraints(format_constraint(constraint)))
    for labels in EVERY_NODE:
        assert (
            (first_unmet(constraints, labels) is None)
            == evaluate_as_slurm(text, labels)
            == (first_unmet(again, labels) is None)
        )


def test_alternatives_on_one_label_merge_into_single_constraint() -> None:
    assert parse_constraints("cpu=skylake | cpu in (icelake, skylake)") == (
        Constraint("cpu", Operator.IN, ("skylake", "icelake")),
    )
    assert is_met("ssd & (rack=a | rack=b | !old)", {"ssd": "", "rack": "b", "old": ""})
    assert not is_met("ssd & (rack=a | rack=b | !old)", {"ssd": "", "rack": "c", "old": ""})


@pytest.mark.parametrize(
    "text", ["", "a|", "|a", "(a", "a)", "a b", "a*2", "[a|b]", "(" * 400 + "a" + ")" * 400, "a||b"]
)
def test_malformed_expression_is_rejected(text: str) -> None:
    with pytest.raises(InvalidValue, match="constraints"):
        parse_constraints(text)


def test_unmet_alternatives_are_all_described() -> None:
    assert describe_missing(parse_constraints("sky|lake")[0]) == "no label sky or no label lake"


class EarlierConstraint(msgspec.Struct, frozen=True, array_like=True):
    """The layout of a constraint in earlier releases."""

    label: str
    operator: Operator = Operator.EXISTS
    values: tuple[str, ...] = ()
    soft: bool = False


def test_earlier_release_decodes_only_first_alternative_of_or_constraint() -> None:
    sent = msgspec.msgpack.encode(parse_constraints("sky|lake")[0])
    assert msgspec.msgpack.decode(sent, type=EarlierConstraint) == EarlierConstraint("sky")
    old = msgspec.msgpack.encode(EarlierConstraint("sky"))
    assert msgspec.msgpack.decode(old, type=Constraint) == Constraint("sky")
