"""What was written for a released commit goes on: its commands, requests, settings and imports are there and mean it.

New ones may be there besides, and old ones may take more; an answer may have more fields, and none that is missing.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from node.base.config.agent import all_sections
from scheduler.home.retention import LATER
from tests.upgrade import released
from tests.upgrade.surface import takes

Surface = dict[str, dict[str, Any]]
SCRIPT = Path(__file__).with_name("surface.py")


def surface(code: Path) -> Surface:
    command = [sys.executable, SCRIPT]
    run = subprocess.run(command, env={**os.environ, **released.environment(code)}, capture_output=True, check=False)
    assert run.returncode == 0, run.stderr.decode()
    surface: Surface = json.loads(run.stdout)
    return surface


@pytest.fixture(scope="module")
def before(released_code: Path) -> Surface:
    return surface(released_code)


@pytest.fixture(scope="module")
def now() -> Surface:
    return surface(released.REPOSITORY)


@pytest.mark.parametrize("released_code", released.COMMITS[:1], indirect=True)
def test_ended_jobs_keep_nothing_for_which_the_released_agent_refuses_a_ledger(before: Surface, now: Surface) -> None:
    """It takes no part of a job with a field that it does not know."""
    sent = re.compile(r"sent job\.(\w+)\.\w+")
    later = {name.removeprefix("sent job.") for name in now.keys() - before.keys() if sent.fullmatch(name)}
    parts = {match[1] for match in map(sent.fullmatch, before) if match}
    assert {name for name in later if name.partition(".")[0] in parts} == {"".join(each) for each in LATER}


def broken(name: str, then: dict[str, Any], now: dict[str, Any]) -> Iterator[str]:
    """What somebody who counts on a row finds otherwise."""
    if name.startswith("answered ") and then:
        if new := set(now["kinds"]) - set(then["kinds"]):
            yield f"may be {new}"
        if then["there"] and not now["there"]:
            yield "may be missing"
        return
    if now.get("needed") and not then["needed"]:
        yield "must be given"
    for what in ("choices", "kinds"):
        if gone := set(then.get(what, ())) - set(now.get(what, ())):
            yield f"may not be {gone}"
    for what in ("takes", "many", "unpacked"):
        if then.get(what) != now.get(what) and then.get(what) is not False:
            yield f"{what} {now[what]}, not {then[what]}"
    if "called" in then:
        more = now["called"][len(then["called"]) :]
        if [each["name"] for each in then["called"]] != [each["name"] for each in now["called"][: len(then["called"])]]:
            yield "is called with other names, or in another order"
        yield from (f"needs {each['name']}" for each in more if each["needed"] and each["kind"][:4] != "VAR_")


def test_everything_released_is_still_there_and_takes_what_it_took(before: Surface, now: Surface) -> None:
    assert len(before) > 1000
    assert [name for name in before if name not in now] == []
    assert [f"{name}: {why}" for name, then in before.items() for why in broken(name, then, now[name])] == []


def test_nothing_released_needs_more_than_it_did(before: Surface, now: Surface) -> None:
    """New commands and tables may."""
    new = [name for name, facts in now.items() if name not in before and facts.get("needed")]
    wholes = [re.sub(r"(\.\w+| argument \d+| -\S+)$", "", name) for name in new if name[:9] != "answered "]
    assert set(wholes) & set(before) == set()


def test_a_configuration_file_of_then_is_one_now(before: Surface) -> None:
    sections = {section.section: section for section in all_sections()}
    refused = []
    for name, facts in before.items():
        if name.startswith("setting "):
            section, _, field = name.removeprefix("setting ").partition(".")
            for value in facts["sound"]:
                refused += [] if takes(sections[section], {field: value}) else [f"{name} = {value}"]
    assert refused == []


def test_the_manual_names_the_released_commits() -> None:
    text = (released.REPOSITORY / "docs" / "upgrading.md").read_text()
    assert [commit for commit in released.COMMITS if f"`{commit[:7]}`" not in text] == []


def test_what_the_manual_imported_can_be_imported() -> None:
    for module, names in {
        "scheduler.backfill": ("Easy",),
        "scheduler.model": ("JobSpec", "Report", "Resources"),
        "scheduler.snapshot": ("NodeSnapshot", "Rules"),
    }.items():
        assert all(hasattr(import_module(module), name) for name in names)
