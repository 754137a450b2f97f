"""node/containers/README.md lists every container setting of a job, and refers only to tests and options
that exist."""

import re
from pathlib import Path

import msgspec

from scheduler.model.job import JobSpec
from scheduler.model.spec.files import Files
from scheduler.model.spec.life import Life
from scheduler.model.spec.limits import Limits
from scheduler.model.spec.networking import Networking
from scheduler.model.spec.security import Security
from tools.generate import command_reference

ROOT = Path(__file__).parents[2]
TABLES = (ROOT / "node/containers/README.md").read_text()
ROWS = [
    line for line in TABLES.splitlines() if line.startswith("|") and "---" not in line and "| setting |" not in line
]
PROOF = re.compile(r"`(test_\w+)::(test_\w+)`")


def test_every_container_field_is_in_tables() -> None:
    parts = {"limits": Limits, "networking": Networking, "files": Files, "security": Security, "life": Life}
    for name, part in parts.items():
        assert {field.name: field.type for field in msgspec.structs.fields(JobSpec)}[name] is part
        missing = [field.name for field in msgspec.structs.fields(part) if f"`{name}.{field.name}`" not in TABLES]
        missing = [field for field in missing if field != "external_volumes"]  # It changes no setting of a container.
        assert not missing, f"{name}: {missing}"


def test_every_documented_container_setting_names_an_existing_test() -> None:
    files: dict[str, str] = {}
    for path in (ROOT / "tests").rglob("test_*.py"):  # Files in different directories can have the same name.
        files[path.stem] = files.get(path.stem, "") + path.read_text()
    for row in ROWS:
        named = PROOF.findall(row)
        assert named, row
        assert not [f"{file}::{test}" for file, test in named if f"def {test}(" not in files.get(file, "")], row


def test_every_documented_container_option_is_a_submit_option() -> None:
    options = {
        name
        for path, command in command_reference.commands()
        if path == "submit"
        for param in command.params
        for name in param.opts
    }
    assert not [name for name in re.findall(r"`(--[a-z0-9-]+)", TABLES) if name not in options]
