"""Risky operations ask on a terminal, and are refused in scripts unless these pass the risk's option.

In release 496f168, each of these commands exited with 0.
"""

import io
import os
import shutil
import subprocess
import tarfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import COMMAND_TIMEOUT_S, FOFOCA, TIMEOUT_FACTOR, CommandLine, eventually
from tests.risks import with_named_options

pytestmark = pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems()))

QUESTION = "Continue? [y/N]"


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 3, "--no-ha")
    yield fofoca
    fofoca("lab", "down")


def run(lab: CommandLine, words: tuple[str, ...], *, answer: str = "", data: bytes | None = None) -> tuple[int, str]:
    """Return a command's exit code and stderr. With an `answer`, it runs on a terminal at which that is typed."""
    options = {"env": lab.full_environment(), "timeout": COMMAND_TIMEOUT_S * TIMEOUT_FACTOR}
    if not answer:
        done = subprocess.run([FOFOCA, *words], input=data or b"", capture_output=True, check=False, **options)
        return done.returncode, done.stderr.decode()
    primary, secondary = os.openpty()
    with open(primary, "r+b", buffering=0) as screen:
        with open(secondary, "r+b", buffering=0) as terminal:
            screen.write(f"{answer}\n".encode())
            source = {"stdin": terminal} if data is None else {"input": data}
            done = subprocess.run(
                [FOFOCA, *words], stdout=subprocess.DEVNULL, stderr=terminal, check=False, **source, **options
            )
        shown = b""
        with suppress(OSError):  # Linux reports the end of a closed terminal as EIO.
            while chunk := screen.read(4096):
                shown += chunk
    return done.returncode, shown.decode()


def check_all_modes(
    lab: CommandLine, *words: str, danger: str, has_effect: Callable[[], object], data: bytes | None = None
) -> None:
    code, err = run(lab, words, answer="n", data=data)
    assert (code != 0, danger in err, QUESTION in err) == (True, True, True), err
    code, err = run(lab, words, data=data)
    assert (code != 0, danger in err, QUESTION in err) == (True, True, False), err
    assert not has_effect()
    code, err = run(lab, with_named_options(words, err), data=data)
    assert (code, danger in err) == (0, False), err
    assert has_effect()


def shell(lab: CommandLine, volume: str, line: str, node: str = "n1") -> str:
    where = "--volume", f"{volume}:/data", "--constraint", f"node={node}"
    return lab.ok("run", "--image", "busybox", *where, "--", "sh", "-c", line).out


def deploy(name: str, volume: str, *options: str) -> tuple[str, ...]:
    small = "--image", "busybox", "--cpu", "10m", "--memory", "16M", "--constraint", "node=n1", "--stop-grace", "0"
    return "service", "deploy", name, *small, "--volume", f"{volume}:/data", *options, "--", "sleep", "1000"


def replicas(lab: CommandLine) -> dict[str, int]:
    return {service["name"]: service["replicas"] for service in lab.ok("service", "ls", "--json").json}


def volumes(lab: CommandLine) -> dict[str, dict]:
    return {volume["name"]: volume for volume in lab.ok("volume", "ls", "--json").json}


def test_simultaneous_deployments_of_two_writers(lab: CommandLine) -> None:
    with ThreadPoolExecutor() as pool:
        results = list(pool.map(lambda name: run(lab, deploy(name, "raced")), ("racer1", "racer2")))
    (winner,) = {"racer1", "racer2"} & set(replicas(lab))
    assert sum("both write to the volume raced" in err for _, err in results) == 1
    lab.ok("service", "rm", winner)


def test_importing_into_a_volume_in_use(lab: CommandLine) -> None:
    shell(lab, "used", "touch /data/old")
    lab.ok(*deploy("user", "used"))
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(tarfile.TarInfo("new"))
    words = ("volume", "import", "used")
    data = archive.getvalue()
    listing = "exec", "user", "--", "ls", "/data"
    check_all_modes(lab, *words, danger="in use by user", has_effect=lambda: "new" in lab.ok(*listing).out, data=data)
    code, err = run(lab, words, answer="y", data=data)
    assert (code, err.count(QUESTION), "warning" in err) == (0, 1, False), err
    assert run(lab, (*words, "--overwrite"), data=data) == (0, "")
    lab.ok("service", "rm", "user")


def test_mounting_a_missing_subdirectory_read_only(lab: CommandLine) -> None:
    shell(lab, "tree", "mkdir /data/real")
    words = "run", "--image", "busybox", "--volume", "tree/typo:/v:ro", "--", "ls", "/v"
    check_all_modes(
        lab, *words, danger="has no directory typo", has_effect=lambda: "typo" in shell(lab, "tree", "ls /data")
    )


def test_extra_run_of_a_schedule_whose_subdirectory_is_gone_asks(lab: CommandLine) -> None:
    shell(lab, "saved", "mkdir /data/sub")
    lab.ok(
        "submit", "--every", "day", "--name", "save", "--image", "busybox", "--volume", "saved/sub:/v:ro", "--", "true"
    )
    shell(lab, "saved", "rmdir /data/sub")
    code, err = run(lab, ("schedule", "run", "save"), answer="n")
    assert (code, "has no directory sub" in err, QUESTION in err) == (2, True, True), err
    lab.ok("schedule", "rm", "save")


def test_workflow_that_cannot_create_a_missing_subdirectory_asks(lab: CommandLine, tmp_path: Path) -> None:
    shell(lab, "flow", "true")
    (tmp_path / "flow.toml").write_text('[jobs.a]\nimage = "busybox"\ncommand = "true"\nvolume = ["flow/typo:/v:ro"]\n')
    code, err = run(lab, ("submit", "--file", str(tmp_path / "flow.toml")), answer="n")
    assert (code, "has no directory typo" in err, QUESTION in err) == (2, True, True), err


def test_project_with_a_missing_volume_keeps_the_others_until_confirmed(lab: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(
        "x-s: &s {image: busybox, command: sleep 1000, cpus: 0.01, mem_limit: 16m, stop_grace_period: 0s}\n"
        "services: {a: {<<: *s, volumes: ['a:/a', 'z:/z']}}\n"
        "volumes: {a: {}, z: {}}\n"
    )
    compose = "compose", "-p", "half", "-f", str(tmp_path / "compose.yaml")
    lab.ok(*compose, "up")
    lab.ok(*compose, "stop")
    eventually("it has stopped", lambda: not volumes(lab)["half_z"]["used_by"])
    shutil.rmtree(f"/var/lib/fofoca-lab-{lab.lab}/{volumes(lab)['half_z']['node']}/volumes/lab/half_z")
    eventually("it is missing", lambda: volumes(lab)["half_z"].get("missing"))
    danger = "half_z is missing"
    check_all_modes(lab, *compose, "down", "-v", danger=danger, has_effect=lambda: "half_a" not in volumes(lab))
    assert "half_z" not in volumes(lab)


def test_removing_a_volume_whose_directory_is_missing(lab: CommandLine) -> None:
    shell(lab, "gone", "touch /data/file")
    (directory,) = Path(f"/var/lib/fofoca-lab-{lab.lab}/n1/volumes").glob("*/gone")
    shutil.rmtree(directory)
    eventually("the volume is missing", lambda: volumes(lab)["gone"]["missing"])
    words = "volume", "rm", "gone"
    check_all_modes(lab, *words, danger="gone is missing on n1", has_effect=lambda: "gone" not in volumes(lab))


def import_on(lab: CommandLine, node: str, name: str, directory: Path) -> None:
    (directory / "file").write_text(name)
    lab.ok("lab", "exec", node, "--", "fofoca", "image", "import", name, directory)


def test_drained_host_copies_its_unused_images(lab: CommandLine, tmp_path: Path) -> None:
    import_on(lab, "n3", "unused", tmp_path)
    lab.ok("drain", "n3")
    eventually("it is copied", lambda: len(lab.ok("image", "show", "unused", "--json").json[0]["copies"]) == 2)
    lab.ok("uncordon", "n3")


def test_removing_a_host_with_volumes_and_images(lab: CommandLine, tmp_path: Path) -> None:
    import_on(lab, "n3", "solo", tmp_path)
    shell(lab, "third", "touch /data/file", "n3")
    lab.ok("lab", "kill", "n3", "--host")
    eventually("n3 has failed", lambda: lab.nodes()["n3"]["state"] == "failed")

    def is_removed() -> bool:
        return lab.nodes().get("n3", {}).get("state") != "failed"

    assert "needs them waits: solo:latest." in run(lab, ("node", "rm", "n3"), answer="n")[1]
    check_all_modes(lab, "node", "rm", "n3", danger="holds the only copy", has_effect=is_removed)


def test_shutting_down_a_host_with_volumes_for_good(lab: CommandLine) -> None:
    shell(lab, "second", "touch /data/file", "n2")
    config = f"/run/fofoca-lab-{lab.lab}/n2.toml"
    words = "lab", "exec", "n2", "--", "fofoca", "node", "shutdown", "--for-good", "--config", config
    lab.ok("lab", "kill", "n2")
    code, err = run(lab, words, answer="n")
    assert (code, "only copy" in err, QUESTION in err) == (2, True, True), err
    code, err = run(lab, words)
    assert (code, "only copy" in err, "add --leave-volumes" in err) == (2, True, True), err
    lab.ok(*words, "--leave-volumes")
