"""Test container networking with two nodes and two owners, using real bridges, firewall rules and routes."""

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from fofoca_cli.lab import layout
from tests.end_to_end.command_line import CommandLine, eventually
from tests.end_to_end.network_owners import NETWORK_MARKS, SERVE, SMALL, Owners
from tests.end_to_end.slurm.accounts import temporary_account

pytestmark = NETWORK_MARKS

RESOLVES = "resolves() { nslookup -timeout=30 -retry=10 $1 | grep -A1 ^Name: | grep -q 10.77; }; "
"""A shell function that ignores the name server's own address, which nslookup prints even if the lookup fails."""
SLEEP = "sleep 1000"


@pytest.fixture(scope="module")
def owners(fofoca: CommandLine) -> Iterator[Owners]:
    yield Owners(fofoca)
    fofoca("lab", "down")


def connect(address: object, port: int = 80) -> str:
    """Return a shell command that waits until a server responds at the address."""
    return f"until nc -w 1 {address} {port} </dev/null | grep -q served; do sleep 0.1; done"


def probe(address: object) -> str:
    """Return a shell command that exits with 9 if none of six overlapping connections to the address is served."""
    attempts = f"for i in 1 2 3 4 5 6; do nc -w 1 {address} 80 </dev/null & sleep 0.2; done"
    return f"{attempts} | grep -q served || exit 9"


@pytest.fixture(scope="module")
def server(owners: Owners) -> tuple[str, str, int]:
    """Start Ann's server on n1 and return its IPv4 address, IPv6 address and published port."""
    task = owners.wait_until_running(owners.run("ann", "n1", SERVE, "--publish", "80", "--publish", "8099:80"))
    addresses = task["addresses"]
    ports = task["ports"]
    assert isinstance(addresses, list)
    assert isinstance(ports, list)
    assert [port["host_port"] for port in ports[1:]] == [8099]
    assert 20_000 <= ports[0]["host_port"] <= 29_999
    return addresses[0], addresses[1], ports[0]["host_port"]


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_containers_reach_only_containers_of_same_owner(
    owners: Owners, server: tuple[str, str, int], node: str
) -> None:
    assert owners.outcome("ann", node, f"until ({probe(server[0])}); do :; done") == 0
    assert owners.outcome("bob", node, probe(server[0])) == 9


def test_owner_isolation_applies_to_ipv6(owners: Owners, server: tuple[str, str, int]) -> None:
    assert owners.outcome("ann", "n1", connect(server[1])) == 0
    assert owners.outcome("bob", "n1", probe(server[1])) == 9
    assert owners.host("n1", "busybox", "ping", "-6", "-c", "1", "-W", "3", server[1]).returncode == 0


def test_published_port_is_reachable_from_hosts_and_other_owners(owners: Owners, server: tuple[str, str, int]) -> None:
    for port in (server[2], 8099):
        for node in ("n1", "n2"):
            wait_until_served(owners, node, port)
    assert owners.outcome("bob", "n2", connect("10.78.0.1", 8099)) == 0
    assert owners.outcome("bob", "n1", connect("10.78.0.1", 8099)) == 0
    assert owners.host("n2", "busybox", "nc", "-w", "1", "10.78.0.1", "8098").stdout == ""


def test_accounts_and_their_jobs_reach_only_their_own_containers(owners: Owners) -> None:
    with temporary_account(f"ffnet{os.getpid()}") as name:
        token = owners.lab.ok("token", "create", name).out.strip()
        user = CommandLine(owners.lab.lab, {"FOFOCA_TOKEN": token})
        serve = ("--constraint", "node=n1", "--", "nc", "-ll", "-p", "80", "-e", "echo", "served")
        job, foreign_job = (
            int(user.ok("submit", *SMALL, *serve).out),
            owners.in_lab("submit", *SMALL, *serve, user="ann"),
        )
        own = eventually("it runs", lambda: json.loads(user.ok("job", job, "--json").out)["tasks"][0]["addresses"])[0]
        foreign = owners.wait_until_running(foreign_job)["addresses"]
        assert isinstance(foreign, list)
        line = f"until busybox nc {own} 80 </dev/null; do sleep 0.1; done; busybox nc {foreign[0]} 80 </dev/null 2>&1"
        session = ("runuser", "-u", name, "--", "sh", "-c")
        outputs = [owners.host(node, *session, line).stdout for node in ("n1", "n2")]
        run = 'cd; fofoca run -q --constraint node=n2 -- sh -c "$0"'
        outputs.append(owners.lab("lab", "exec", "n2", "--", *session, run, line).out)
        user.ok("cancel", job)
        owners.command("cancel", str(foreign_job), user="ann")
    assert outputs == [f"served\nnc: can't connect to remote host ({foreign[0]}): Connection refused\n"] * 3


def wait_until_served(owners: Owners, node: str, port: int) -> None:
    """Wait until the node reaches the published port. The server accepts only one connection at a time."""

    def response() -> str:
        return owners.host(node, "busybox", "nc", "-w", "2", "10.78.0.1", str(port)).stdout

    eventually(f"{node} reaches port {port} of n1", lambda: response() == "served\n")


def test_unavailable_port_is_refused_with_reason(owners: Owners, server: tuple[str, str, int]) -> None:
    for port, expected_reason in ((8099, "is in use"), (8642, "is in use"), (80, "allows only ports 1024 to 32767")):
        job = owners.run("bob", "n1", SLEEP, "--publish", f"{port}:80", "--attempts", "1")
        reason = eventually(
            "it is refused",
            lambda job=job: json.loads(owners.command("job", str(job), "--json", user="bob").stdout)["tasks"][0][
                "reason"
            ],
        )
        eventually(
            "it says why",
            lambda job=job, expected_reason=expected_reason: (
                expected_reason in owners.command("job", str(job), user="bob").stdout
            ),
        )
        assert reason


@pytest.mark.parametrize("target", ["10.77.1.1 8642", "10.78.0.1 8642", "10.78.0.2 8642", "10.78.0.2 7946"])
def test_container_cannot_reach_hosts(owners: Owners, target: str) -> None:
    address, port = target.split()
    url = f"http://{address}:{port}/v1/version"
    if port == "8642" and address != "10.77.1.1":
        status = 401 if address == "10.78.0.1" else 400  # Another host refuses plain HTTP before it asks for a token.
        answer = owners.host("n1", "busybox", "wget", "-O", "-", url).stderr
        assert f"HTTP/1.1 {status}" in answer, "hosts reach each other"
    assert owners.outcome("ann", "n1", f"nc -w 1 {target} </dev/null && exit 0; exit 9") == 9


def test_gang_members_resolve_each_other_from_the_start(
    owners: Owners,
) -> None:
    # The members keep running, because a member's name is removed when it exits.
    lookups = "for each in $(echo $FOFOCA_PEERS | tr , ' '); do resolves $each || echo missing $each; done"
    line = f"{RESOLVES}{lookups}; echo finished; {SLEEP}"
    gang = ["--nodes", "2", "--tasks-per-node", "2"]
    job = owners.in_lab("submit", *SMALL, *gang, "--", "sh", "-c", line, user="ann")

    def finished() -> list[str] | None:
        outputs = [owners.command("logs", str(job), "--task", task, "--stdout", user="ann").stdout for task in "0123"]
        return outputs if all("finished" in output for output in outputs) else None

    try:
        assert eventually(f"all of job {job} have looked up their peers", finished) == ["finished\n"] * 4
    finally:
        owners.command("cancel", str(job), user="ann")


def test_gang_tasks_on_one_node_share_network_across_agent_restart(owners: Owners) -> None:
    line = RESOLVES + (
        "if [ $FOFOCA_LOCAL_RANK = 0 ]; then while :; do echo of $FOFOCA_RANK | nc -l -p 7 || sleep 1; done; fi; "
        "until nc -w 1 127.0.0.1 7 </dev/null | grep -q of; do sleep 0.2; done; "
        "until resolves job$FOFOCA_JOB_ID-$((3 - FOFOCA_RANK)); do sleep 0.2; done; echo all reached; sleep 1000"
    )
    gang = ["--nodes", "2", "--tasks-per-node", "2", "--network", "shared", "--publish", "8097:7"]
    job = owners.in_lab("submit", *SMALL, *gang, "--", "sh", "-c", line, user="ann")
    for task in ("1", "3"):
        logs_command = ("logs", str(job), "--task", task)
        eventually(
            f"task {task} reaches all",
            lambda logs_command=logs_command: "all reached" in owners.command(*logs_command, user="ann").stdout,
        )
    tasks = json.loads(owners.command("job", str(job), "--json", user="ann").stdout)["tasks"]
    assert tasks[0]["addresses"] == tasks[1]["addresses"] != tasks[2]["addresses"] == tasks[3]["addresses"]
    node = tasks[1]["node"]
    directory = Path("/var/lib") / f"fofoca-lab-{owners.lab.lab}" / node / "network"
    (record,) = directory.glob(f"{job}.*.json")
    host_end = json.loads(record.read_text())["interfaces"][0]["host_end"]
    owners.lab.ok("lab", "kill", node)
    owners.lab.ok("lab", "start", node)
    again = ("exec", f"{job}.1", "--", "nc", "-w", "2", "127.0.0.1", "7")
    eventually("it is reached again", lambda: "of 0" in owners.command(*again, user="ann").stdout)
    assert host_end in owners.host(node, "ip", "-o", "link").stdout
    owners.command("cancel", str(job), user="ann")
    eventually("no record is left", lambda: not record.exists())
    assert host_end not in owners.host(node, "ip", "-o", "link").stdout


def test_job_dns_names_resolve_across_nodes_only_for_owner(owners: Owners) -> None:
    words = [
        "submit",
        *SMALL,
        "--cpu",
        "600m",
        "--array",
        "0-3",
        "--constraint",
        "node in (n1,n2)",
        "--network",
        "bridge",
    ]
    line = RESOLVES + (
        "for i in 0 1 2 3; do until resolves task-$i.job-$FOFOCA_JOB_ID.fofoca; do sleep 0.5; done; done; "
        "resolves task-3 || exit 8; echo all found; sleep 1000"
    )
    job = owners.in_lab(*words, "--", "sh", "-c", line, user="ann")
    reports = eventually(
        "all ranks find all",
        lambda: owners.command("logs", str(job), "--task", "3", user="ann").stdout.count("all found"),
    )
    assert reports == 1
    owners.command("cancel", str(job), user="ann")
    alive = owners.run("ann", "n2", SLEEP)
    owners.wait_until_running(alive)
    lookup = f"nslookup task-0.job-{alive}.fofoca | grep -q Name:"
    assert owners.outcome("ann", "n1", f"until {lookup}; do sleep 0.1; done") == 0
    assert owners.outcome("bob", "n1", f"for t in 1 2 3; do {lookup} && exit 0; done; exit 9") == 9
    # These nodes have no IPv6 route between them, and wget tries only the first address. DNS must therefore return no
    # IPv6 address.
    ipv6_lookup = f"nslookup task-0.job-{alive}.fofoca | grep -c fd77: | grep"
    assert owners.outcome("ann", "n1", f"{ipv6_lookup} -x 0") == 0
    assert owners.outcome("ann", "n2", f"{ipv6_lookup} -x 1") == 0


@pytest.mark.parametrize("option", ["--rate-in", "--rate-out"])
def test_bandwidth_limit_is_enforced(owners: Owners, option: str) -> None:
    """One megabyte at 200 KiB/s takes several seconds even with the burst allowance, and almost no time without a
    limit.
    """
    serve = "head -c 1000000 /dev/zero >/tmp/zeros; httpd -f -p 81 -h /tmp"
    rate = (option, "200K")
    sender = owners.wait_until_running(owners.run("ann", "n1", serve, *(rate if option == "--rate-out" else ())))
    addresses = sender["addresses"]
    assert isinstance(addresses, list)
    get = f"wget -q -O /dev/null http://{addresses[0]}:81/zeros"
    line = f"until {get}; do sleep 0.1; done"
    before = time.monotonic()
    assert owners.outcome("ann", "n1", line, *(rate if option == "--rate-in" else ())) == 0
    assert time.monotonic() - before > 3.0


def test_task_with_open_network_is_reachable_by_other_owners_but_cannot_reach_them(
    owners: Owners, server: tuple[str, str, int]
) -> None:
    task = owners.wait_until_running(owners.run("bob", "n1", SERVE, "--open"), "bob")
    addresses = task["addresses"]
    assert isinstance(addresses, list)
    for node in ("n1", "n2"):
        assert owners.outcome("ann", node, connect(addresses[0])) == 0
    assert owners.outcome("bob", "n1", probe(server[0]), "--open") == 9


@pytest.mark.parametrize(
    "taken",
    [
        "nft flush ruleset",  # Debian's nftables.conf begins with this
        "ip route flush proto 247; ip address flush dev br0; echo 0 >/proc/sys/net/ipv4/ip_forward",
        "ip link set up0 down; ip link delete br0; ip link set up0 up",
    ],
)
def test_removed_host_network_state_is_restored_for_running_tasks(
    owners: Owners, server: tuple[str, str, int], taken: str
) -> None:
    far = owners.run("ann", "n2", SERVE)
    near = owners.run("ann", "n1", SLEEP)
    addresses = owners.wait_until_running(far)["addresses"]
    assert isinstance(addresses, list)
    owners.wait_until_running(near)
    assert owners.host("n1", "sh", "-c", taken).returncode == 0
    assert owners.outcome("ann", "n1", "true", "--attempts", "1") == 0
    request = f"nslookup task-0.job-{far}.fofoca | grep -q 10.77.2 && nc -w 1 {addresses[0]} 80 </dev/null"
    again = ("exec", str(near), "--", "sh", "-c", request)
    eventually("names and routes lead there", lambda: "served" in owners.command(*again, user="ann").stdout)
    wait_until_served(owners, "n2", 8099)
    assert owners.outcome("ann", "n1", connect(server[0])) == 0
    assert owners.outcome("bob", "n1", f"nc -w 1 {server[0]} 80 </dev/null && exit 0; exit 9") == 9
    for job in (near, far):
        owners.command("cancel", str(job), user="ann")


def test_firewall_rules_are_rebuilt_after_agent_kill_and_cleaned_up(
    owners: Owners, server: tuple[str, str, int]
) -> None:
    lab = owners.lab
    jobs = [owners.run("ann", "n2", SLEEP, "--publish", "80") for _ in range(6)]
    probes = f"nc -w 1 {server[0]} 80 | grep served & nc -w 1 10.78.0.1 8642 && echo the host &"
    stranger = owners.run("bob", "n2", f"exec </dev/null 2>&0; while :; do {probes} sleep 0.1; done")
    owners.wait_until_running(stranger, "bob")
    lab.ok("lab", "kill", "n2")
    lab.ok("lab", "start", "n2")
    tasks = [owners.wait_until_running(job) for job in jobs]
    assert owners.output(stranger, "bob") == "", "while the new agent has heard of no other node, all stays closed"
    owners.command("cancel", str(stranger), user="bob")
    addresses = [str(task["addresses"][0]) for task in tasks]  # type: ignore[index]
    assert len(set(addresses)) == len(addresses)
    rules = owners.host("n2", "nft", "list", "ruleset").stdout
    assert all(address in rules for address in addresses)
    for job in jobs:
        owners.command("cancel", str(job), user="ann")

    def clean() -> bool:
        rules = owners.host("n2", "nft", "list", "ruleset").stdout
        links = owners.host("n2", "ip", "-o", "link").stdout
        left = [address for address in addresses if f"{address} " in rules or f"{address}," in rules]
        records = list((layout_data(lab, "n2") / "network").glob("*.json"))
        held = [path for path in records if any(f'"{address}"' in path.read_text() for address in addresses)]
        return not left and not held and links.count(": ff") == len(records)

    eventually("nothing is left of them", clean)
    later = owners.wait_until_running(owners.run("ann", "n2", SLEEP))
    assert str(later["addresses"][0]) not in addresses  # type: ignore[index]


def layout_data(lab: CommandLine, node: str) -> Path:
    return Path("/var/lib") / f"fofoca-lab-{lab.lab}" / layout.node_name(int(node[1:]))
