"""`fofoca compose` manages a project as a whole, on a real cluster."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import CommandLine

pytestmark = pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems()))

SHOP = """
name: shop
x-small: &small {image: busybox, mem_limit: 32m, stop_grace_period: 0s, restart: always}
services:
  db: {<<: *small, command: sh -c "echo started; echo row >>/d/rows; sleep 999", volumes: ["rows:/d"]}
  migrate: {<<: *small, command: echo migrated, restart: "no"}
  app:
    <<: *small
    command: sleep 999
    environment: {COLOUR: red}
    volumes: ["media:/m"]
    secrets: [{source: open, mode: 0444}, {source: private, mode: 0400, uid: "7"}]
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {placement: {constraints: ["node.hostname == n2"]}}
  backup: {<<: *small, command: sleep 999, volumes: ["rows:/d:ro", "media:/m:ro"], depends_on: [db]}
volumes: {rows: , media: }
secrets: {open: {file: ./word}, private: {file: ./word}}
"""


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 2)
    yield fofoca
    fofoca("lab", "down")


def test_project_goes_through_its_life_cycle(lab: CommandLine, tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"
    (tmp_path / "word").write_text("word\n")
    (tmp_path / "word").chmod(0o644)
    compose = ("compose", "-f", file)

    def volumes() -> dict[str, str]:
        return {each["name"]: each["node"] for each in lab.ok("volume", "ls", "--json").json}

    file.write_text(SHOP.replace("backup: {", "backup: {image: absent, "))
    refused = lab(*compose, "up")
    assert "Cannot deploy backup" in refused.err
    assert (lab.ok("service", "ls", "--json").json, volumes()) == ([], {})

    file.write_text(SHOP)
    lab.ok(*compose, "up")
    assert volumes() == {"shop_rows": "n2", "shop_media": "n2"}
    assert "migrated" in lab.ok(*compose, "logs").out

    script = """
        echo $(id -un) $A; stat -c '%a %u' /run/secrets/open /run/secrets/private
        httpd -p "$(awk '$2 == "app" {print $1; exit}' /etc/hosts):9092" && echo listening
        nslookup -type=a tasks.db | grep -c '^Address: 10'
    """
    inside = lab.ok(*compose, "exec", "-u", "nobody", "-e", "A=b", "app", "sh", "-c", script)
    assert inside.out.splitlines() == ["nobody b", "444 0", "400 7", "listening", "1"]

    once = lab(*compose, "run", "--no-deps", "-e", "A=b", "app", "sh", "-c", "echo $COLOUR $A; exit 3")
    assert (once.code, once.out) == (3, "red b\n")

    lab.ok(*compose, "stop", "db")
    states = {each["service"]: each["replicas"] for each in lab.ok("compose", "-p", "shop", "ps", "--json").json}
    assert states == {"db": 0, "app": 1, "backup": 1}
    lab.ok(*compose, "start")
    assert lab.ok(*compose, "exec", "backup", "cat", "/d/rows").out == "row\nrow\n"

    assert lab.ok("service", "deploy", "app", "--image", "busybox", "--plan").out.startswith("shop-app:")
    assert "app is short for shop-app" in lab.ok("service", "deploy", "app", "--image", "busybox", "--detach").err

    lab.ok(*compose, "down", "--volumes")
    assert (lab.ok("service", "ls", "--json").json, volumes()) == ([], {})


def test_project_is_checked_as_a_whole_against_the_limit_on_unfinished_jobs(lab: CommandLine, tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"
    compose = ("compose", "-f", file, "-p", "limited")

    def write(names: str, seconds: int) -> None:
        service = f"image: busybox, mem_limit: 32m, stop_grace_period: 0s, command: sleep {seconds}"
        file.write_text("services:\n" + "".join(f"  {each}: {{{service}}}\n" for each in names))

    lab.ok("settings", "set", "qos/normal", "submitted_jobs_max=3")
    try:
        write("abcd", 998)
        assert "limited to 3 unfinished jobs" in lab(*compose, "up").err
        assert lab.ok("service", "ls", "--json").json == []
        lab.ok(*compose, "up", "a", "b")
        write("abc", 999)
        lab.ok(*compose, "up")
        for each in "abc":  # They have different controllers.
            assert "limited to 3 unfinished jobs" in lab("service", "scale", f"limited-{each}", 2).err
    finally:
        lab(*compose, "down")
        lab("settings", "remove", "qos/normal")
