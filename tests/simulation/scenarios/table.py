"""Read the scenarios in `tables/`. The README of the simulation describes their syntax."""

import re
import tomllib
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

DIRECTORY = Path(__file__).with_name("tables")
REACTION_S = 8.0
_STEP = re.compile(r"(?:(?P<user>\w*)(?:@(?P<node>n\d))?: )?(?P<command>.*?)(?: +=> (?P<expected>.*))?")
_EXPECTATION = re.compile(r'!?"[^"]*"|within \d+|\S+')
_SELECTOR = re.compile(r"([\w-]+)(?:\.(\d+))?(?::(\w+))?(?:@(n\d))?")
_EVENT = re.compile(rf"(?P<kind>[-+~^])(?P<selector>{_SELECTOR.pattern})(?:\*(?P<count>\d+))?")


@dataclass(frozen=True)
class Selector:
    """Selects containers. A field that is None matches all of them."""

    name: str
    index: str | None
    argument: str | None
    """The last word of the command, which distinguishes the versions of a service."""
    node: str | None

    @classmethod
    def parse(cls, text: str) -> Selector:
        match = _SELECTOR.fullmatch(text)
        if match is None:
            raise ValueError(f"{text!r} does not have the form NAME[.INDEX][:ARGUMENT][@NODE]")
        return cls(*match.groups())

    def matches(self, container: Selector) -> bool:
        return all(value in (None, getattr(container, name)) for name, value in vars(self).items())

    def __str__(self) -> str:
        return f"{self.name}.{self.index}:{self.argument}@{self.node}"


@dataclass
class Step:
    source: str
    """The file, line number and text, for messages."""
    user: str
    node: str | None
    command: str
    phases: list[list[tuple[str, Selector]]] = field(default_factory=lambda: [[]])
    """The expected events of containers. Those of one phase can have any order."""
    ignored: list[str] = field(default_factory=list)
    """The names of the jobs whose events are not judged."""
    states: dict[str, str] = field(default_factory=dict)
    outputs: dict[str, bool] = field(default_factory=dict)
    """Whether the output must contain each regular expression, or must not."""
    fails: bool = False
    within_s: float = REACTION_S

    def expect(self, word: str) -> None:
        """Raises ValueError."""
        if event := _EVENT.fullmatch(word):
            self.phases[-1] += [(event["kind"], Selector.parse(event["selector"]))] * int(event["count"] or 1)
        elif word == "then":
            self.phases.append([])
        elif word == "fails":
            self.fails = True
        elif word.startswith("within "):
            self.within_s = float(word.split()[1])
        elif word.startswith("?"):
            self.ignored.append(word[1:])
        elif word.endswith('"'):
            self.outputs[word.split('"')[1]] = not word.startswith("!")
        elif "=" in word:
            name, state = word.split("=")
            self.states[name] = state
        else:
            raise ValueError(f"{self.source}: {word!r} is not an expectation")


@dataclass
class Scenario:
    workload: str
    """The name, as TABLE/TITLE."""
    ha: bool
    config: dict[str, dict[str, Any]]
    steps: list[Step] = field(default_factory=list)
    seed: int = 0


def parse_step(line: str, position: str) -> Step:
    match = _STEP.fullmatch(line)
    step = Step(f"{position}: {' '.join(line.split())}", match["user"] or "ana", match["node"], match["command"])
    for word in _EXPECTATION.findall(match["expected"] or ""):
        step.expect(word)
    return step


@cache
def load() -> dict[str, Scenario]:
    """Return all scenarios by name. Raises ValueError if a table is invalid."""
    scenarios = {}
    for path in sorted(DIRECTORY.glob("*.txt")):
        for number, line in enumerate(path.read_text().splitlines(), 1):
            if line.startswith("== "):
                _, title, *options = line.split()
                config = tomllib.loads("\n".join(option for option in options if option != "ha"))
                scenario = Scenario(f"{path.stem}/{title}", "ha" in options, config)
                if scenarios.setdefault(scenario.workload, scenario) is not scenario:
                    raise ValueError(f"{path.name} has two scenarios named {title}")
            elif line and not line.startswith("#"):
                scenario.steps.append(parse_step(line, f"{path.name}:{number}"))
    return scenarios
