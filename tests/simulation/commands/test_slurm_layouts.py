"""Parallel requests run, wait or are refused as they were on Slurm 22.05.8.

layouts/requests.tsv has generated requests for the site in layouts/site.conf. Each was submitted alone, with `-t10`,
while jobs with `-t600` occupied the resources in `OCCUPIED`.
"""

import csv
from pathlib import Path

import pytest

from fofoca_cli.slurm.syntax import parse_memory
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

LAYOUTS = Path(__file__).with_name("layouts")
NODES = ((24, 96, "old", 0), (24, 96, "old", 0), (40, 192, "new", 0), (40, 192, "new", 0), (64, 512, "new", 0),
         (32, 256, "new", 4), (32, 256, "old", 2))  # fmt: skip
"""The cores, gibibytes, feature and GPUs of n1 to n7."""
OCCUPIED = {
    "idle": {},
    "half": {"n2": 14, "n3": 22, "n4": 12, "n5": 44, "n6": "8 -p gpu --gres=gpu:2"},
    "busy": {"n1": 18, "n2": 20, "n3": 26, "n4": 31, "n5": 45, **dict.fromkeys(("n6", "n7"), "8 -p gpu --gres=gpu:1")},
}
SETTLE_S = 0.5
UNDERSIZED = {("half", "-n10 -c4 --mem=16G")}
"""Slurm granted fewer cores than these jobs requested."""


def host(cores: int, gibibytes: int, feature: str, gpus: int) -> HostSpec:
    resources = {"extra": {"gpu": str(gpus), "gpu/3090": str(gpus)} if gpus else {}}
    config = {"node": {"labels": {feature: "", "ib": ""}}, "resources": resources}
    return HostSpec(cores, gibibytes << 30, config)


def amounts(tres: str) -> dict[str, int]:
    """Return the cores, GPUs and bytes of memory of an allocation."""
    values = dict(pair.split("=") for pair in tres.split(",") if pair)
    counts = {name: int(values.get(name, 0)) for name in ("cpu", "gres/gpu")}
    return {**counts, "mem": parse_memory(values.get("mem", "0"))}


def submit_alone(user: Shell, options: str) -> tuple[str, dict[str, int]]:
    """Return whether a request runs, waits or is refused, and the resources that it gets."""
    submitted = user.run(f"sbatch --parsable -t10 {options} --wrap true")
    if submitted.code:
        return "refused", amounts("")
    job = int(submitted.out)
    user.advance(SETTLE_S)
    state, tres = user.output(f"sacct -nXP -o state,alloctres -j {job}").split("|")
    user.output(f"scancel {job}")
    user.advance(SETTLE_S)
    return {"RUNNING": "runs", "PENDING": "waits"}[state], amounts(tres)


@pytest.mark.parametrize("state", OCCUPIED)
@with_shell
def test_requests_get_slurms_outcome_and_no_more_resources(shell: Shell, state: str) -> None:
    shell.start_cluster([host(*node) for node in NODES])
    shell.ok("slurm", "import", LAYOUTS / "site.conf", "--accept-risk", "slurm-differences")
    ana = shell.login("ana")
    shell.output("sacctmgr -i add account users")
    shell.output("sacctmgr -i add user ana account=users")
    for node, request in OCCUPIED[state].items():
        ana.output(f"sbatch -t600 -w {node} -c{request} --wrap true")
    shell.advance(5)
    with (LAYOUTS / "requests.tsv").open() as file:
        requests = [row for row in csv.DictReader(file, delimiter="\t") if row["state"] == state]
    assert len(requests) == 75
    for request in requests:
        outcome, granted = submit_alone(ana, request["options"])
        assert outcome == request["slurm"], request
        expected = amounts(request["allocated"])
        assert granted["gres/gpu"] == expected["gres/gpu"], request
        assert granted["mem"] <= expected["mem"], request
        assert granted["cpu"] <= expected["cpu"] or (state, request["options"]) in UNDERSIZED, request
