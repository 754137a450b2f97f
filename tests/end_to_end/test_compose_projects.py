"""`fofoca compose` manages a project as a whole, on a real cluster."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from node.containers.runtime.factory import lxc_problems
from node.images.archive.platforms import host_platform
from tests.downloads import BUILDER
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
    fofoca("lab", "down", timeout_s=300)  # Each copy of a Debian image has many files.


def test_project_goes_through_its_life_cycle(lab: CommandLine, tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"
    (tmp_path / "word").write_text("word\n")
    (tmp_path / "word").chmod(0o644)
    compose = ("compose", "-f", file)

    def volumes() -> dict[str, str]:
        return {volume["name"]: volume["node"] for volume in lab.ok("volume", "ls", "--json").json}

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
    states = {
        service["service"]: service["replicas"] for service in lab.ok("compose", "-p", "shop", "ps", "--json").json
    }
    assert states == {"db": 0, "app": 1, "backup": 1}
    lab.ok(*compose, "start")
    assert lab.ok(*compose, "exec", "backup", "cat", "/d/rows").out == "row\nrow\n"

    assert lab.ok("service", "deploy", "app", "--image", "busybox", "--plan").out.startswith("shop-app:")
    assert "app is short for shop-app" in lab.ok("service", "deploy", "app", "--image", "busybox", "--detach").err

    lab.ok(*compose, "down", "--volumes")
    assert (lab.ok("service", "ls", "--json").json, volumes()) == ([], {})


SEPARATED = """
name: apart
x-small: &small {image: busybox, mem_limit: 32m, stop_grace_period: 0s, restart: always}
x-server: &server {<<: *small, command: httpd -f -p 80 -h /srv, volumes: ["./site:/srv:ro"]}
x-n1: &n1 {placement: {constraints: ["node.hostname == n1"]}}
services:
  db: {<<: *server, networks: [back], ports: ["127.0.0.1:8123:80"], deploy: *n1}
  app: {<<: *server, networks: [front, back], deploy: {update_config: {order: stop-first}}}
  near: {<<: *small, command: sleep 999, networks: [front], deploy: *n1}
  far: {<<: *small, command: sleep 999, networks: [front], deploy: {placement: {constraints: ["node.hostname == n2"]}}}
networks: {front: {internal: true}, back: {internal: true}}
"""


def test_project_owns_its_directories_and_networks_and_rolls_back(lab: CommandLine, tmp_path: Path) -> None:
    (file := tmp_path / "compose.yaml").write_text(SEPARATED)
    (tmp_path / "site").mkdir()
    (tmp_path / "site/old").write_text("first\n")
    compose = ("compose", "-f", file)

    def reached(*addresses: str) -> tuple[str, ...]:
        return "sh", "-c", f"for a in {' '.join(addresses)}; do (nc -w 3 $a 80 -e true && echo $a) & done; wait"

    try:
        lab.ok(*compose, "up")
        db = lab.ok("service", "show", "apart-db", "--json").json
        names = ("db", db["address"], db["instances"][0]["addresses"][0])
        assert sorted(lab.ok(*compose, "exec", "-T", "app", *reached(*names)).out.split()) == sorted(names)
        for client in ("near", "far"):
            assert lab.ok(*compose, "exec", "-T", client, *reached(*names, "app")).out == "app\n"
        assert lab.ok("run", "--image", "busybox", "--", *reached("apart-db", *names[1:])).out == ""
        get = ("lab", "exec", "n2", "--", "curl", "-sm9")
        assert lab.ok(*get, "127.0.0.1:8123/old").out == "first\n"
        assert lab(*get, "10.78.0.1:8123/old").code

        (tmp_path / "site/old").rename(tmp_path / "site/new")
        assert "the update order is stop-first" in lab.ok(*compose, "up").err + lab.ok("events").out
        assert lab.ok(*compose, "exec", "-T", "app", "ls", "/srv").out == "new\n"
        lab.ok("compose", "-p", "apart", "rollback")
        for value in "abc":  # These would displace the version that the project refers to.
            lab.ok("service", "deploy", "apart-far", "--detach", "--env", f"TRY={value}")
        lab.ok("compose", "-p", "apart", "rollback")
        planned = lab.ok(*compose, "up", "--plan", "--force-recreate", "--no-deps", "near").out
        assert "replace" in planned
        assert [lab.ok(*compose, "exec", "-T", service, "ls", "/srv").out for service in ("db", "app")] == ["old\n"] * 2
    finally:
        lab(*compose, "down")


DOCKERFILE = f"""
FROM busybox AS base-{host_platform().architecture}
FROM base-$TARGETARCH
ARG WORD
RUN echo $WORD >/word
COPY --link --parents */*.txt /app/
ENTRYPOINT ["env", "STARTED_BY=entrypoint"]
CMD ["sleep", "999"]
"""


@pytest.mark.skipif(not BUILDER.path.exists(), reason=BUILDER.skip_reason)
def test_user_builds_an_image_that_others_cannot_use(lab: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "Dockerfile").write_text(DOCKERFILE)
    (tmp_path / "src").mkdir()
    (tmp_path / "src/a.txt").write_text("copied\n")
    (file := tmp_path / "compose.yaml").write_text(
        "name: made\nservices: {web: {build: {args: [WORD=built]}, init: true}}"
    )
    ana, bob = (
        CommandLine(lab.lab, {"FOFOCA_TOKEN": lab.ok("token", "create", name).out.strip()}) for name in ("ana", "bob")
    )
    assert "users have no quota" in ana("compose", "-f", file, "up").err
    lab.ok("image", "import", "buildah", BUILDER.path, timeout_s=300)
    lab.ok("settings", "set", "policy/default", "user_images_max=4M", "nesting=everyone")
    ana.ok("compose", "-f", file, "up", timeout_s=300)
    assert ana.ok("exec", "made-web", "--", "cat", "/word", "/app/src/a.txt").out == "built\ncopied\n"
    assert ana.ok("compose", "-f", file, "run", "-i", "web", "sh", "-c", "echo $STARTED_BY").out == "entrypoint\n"
    assert "Using cache" in ana.ok("compose", "-f", file, "build").err
    assert "exceed the quota" in ana("image", "build", "second", tmp_path).err
    assert "made-web" not in bob.ok("image", "ls").out
    assert "belongs to another user" in bob("run", "--image", "users.fofoca/ana/made-web").err
    ana.ok("compose", "-f", file, "down")
