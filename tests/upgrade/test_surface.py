"""The commands, requests, settings and imports of the previous release still exist and keep their meaning.

New ones may be added, and existing ones may accept more values. A response may gain fields but must not lose any.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from node.config.agent import all_sections
from node.config.migrations import EARLIER_NAMES
from tests.upgrade import released
from tests.upgrade.settings_documents import DELETED_SWITCHES
from tests.upgrade.surface import accepts

Surface = dict[str, dict[str, Any]]
REMOVED_COMMANDS = re.compile(
    r"fofoca ((job )?(freeze|thaw)|keys|files|cluster (protect|remove)"
    r"|volume (ex|im)port --image|sim what-if --ratio)\b"
)
SCRIPT = Path(__file__).with_name("surface.py")


def surface(code: Path) -> Surface:
    command = [sys.executable, SCRIPT]
    run = subprocess.run(command, env={**os.environ, **released.environment(code)}, capture_output=True, check=False)
    assert run.returncode == 0, run.stderr.decode()
    surface: Surface = json.loads(run.stdout)
    return surface


@pytest.fixture(scope="module")
def before() -> Surface:
    """Return the previous release's surface. The fixture `released_code` would also compile C programs."""
    with tempfile.TemporaryDirectory(prefix="fofoca-surface.") as directory:
        if error := released.export(Path(directory)):
            pytest.skip(error)
        return surface(Path(directory))


@pytest.fixture(scope="module")
def now() -> Surface:
    return surface(released.REPOSITORY)


def incompatibilities(name: str, then: dict[str, Any], now: dict[str, Any]) -> Iterator[str]:
    """Yield each incompatible change between a row's released and current properties."""
    if name.startswith("answered ") and then:
        if new := set(now["kinds"]) - set(then["kinds"]):
            yield f"may be {new}"
        if then["there"] and not now["there"]:
            yield "may be missing"
        return
    if now.get("needed") and not then["needed"]:
        yield "must be given"
    for key in ("choices", "kinds"):
        if gone := set(then.get(key, ())) - set(now.get(key, ())):
            yield f"may not be {gone}"
    # The simulator declared --settings as repeatable only to warn that it used just the last one.
    for key in ("takes",) if name.endswith(" --settings") else ("takes", "many"):
        if then.get(key) != now.get(key) and then.get(key) is not False:
            yield f"{key} {now[key]}, not {then[key]}"
    if "called" in then:
        more = now["called"][len(then["called"]) :]
        if [parameter["name"] for parameter in then["called"]] != [
            parameter["name"] for parameter in now["called"][: len(then["called"])]
        ]:
            yield "is called with other names, or in another order"
        yield from (
            f"needs {parameter['name']}"
            for parameter in more
            if parameter["needed"] and parameter["kind"][:4] != "VAR_"
        )


def test_every_released_name_exists_and_accepts_same_input(before: Surface, now: Surface) -> None:
    assert len(before) > 1000
    removed = {"sim.Scenario.ignores_contention"}
    removed |= {"answered JobDocument.warnings"}  # It was present only if a node ignored the job's image.
    # Only `plan_purchase` creates a plan, and the manual showed none of these fields. `decision` replaces most of them.
    plan_fields = ("caveats", "cpu_use", "doubts", "is_feasible", "robust_alternatives")
    removed |= {"sim.PurchasePlan", *(f"sim.PurchasePlan.{field}" for field in plan_fields)}
    # These are converted when they are read.
    limits = ("cpu_milli_max", "memory_bytes_max", "tasks_max", "jobs_max")
    removed |= {f"written {kind}.{field}" for kind in ("user", "account") for field in limits}
    removed |= {f"written {kind}.{field}" for kind in ("policy", "safety") for field in DELETED_SWITCHES}
    removed |= {name for name in before if name.startswith(("setting door.", "setting ledger.stand_in"))}
    removed |= {
        name for name in before if name.endswith((".slurm_compatible", ".unused_shape")) or "UnusedShape" in name
    }
    removed |= {name for name in before if REMOVED_COMMANDS.match(name)}
    # This option needed --file, which schedules do not have.
    removed |= {name for name in before if re.fullmatch(r"fofoca (schedule|cronjob) \w+ --rerun", name)}
    assert sorted(before.keys() - now.keys() - removed) == []
    assert [
        f"{name}: {change}"
        for name in before.keys() - removed
        for change in incompatibilities(name, before[name], now[name])
    ] == []


def test_released_interfaces_have_no_new_required_input(before: Surface, now: Surface) -> None:
    """New commands and tables may have required input."""
    new = [name for name, facts in now.items() if name not in before and facts.get("needed")]
    parents = [re.sub(r"(\.\w+| argument \d+| -\S+)$", "", name) for name in new if name[:9] != "answered "]
    assert set(parents) & set(before) == set()


def test_released_configuration_values_are_still_valid(before: Surface) -> None:
    sections = {section.section: section for section in all_sections()}
    refused = []
    for name, facts in before.items():
        if name.startswith("setting "):
            section, _, field = name.removeprefix("setting ").partition(".")
            section, field = EARLIER_NAMES.get(section, section), EARLIER_NAMES.get(field, field)
            for value in facts["sound"]:
                refused += [] if accepts(sections[section], {field: value}) else [f"{name} = {value}"]
    assert refused == []


def test_manual_lists_released_commits() -> None:
    text = (released.REPOSITORY / "docs/reference/release-notes.md").read_text()
    assert [commit for commit in released.COMMITS if commit[:7] not in text] == []


def test_import_paths_from_released_manual_still_work() -> None:
    for module, names in {
        "scheduler.model": ("JobSpec", "Report", "Resources"),
        "scheduler.snapshot": ("NodeSnapshot", "Rules"),
    }.items():
        assert all(hasattr(import_module(module), name) for name in names)
