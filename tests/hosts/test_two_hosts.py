"""Build a Compose project on two emulated hosts, serve it over HTTPS, and restore it after its host has lost power.

The tests share the hosts and run in the order of this file.
"""

import json
import re
import shlex
import subprocess
import time

import pytest

from node.security.tokens import Tokens
from tests.downloads import BUILDER
from tests.end_to_end.test_remote_tls import CAPTURE
from tests.hosts.conftest import SITE
from tests.hosts.machines import USER, Host, on_each
from tests.hosts.own_state import changes
from tests.hosts.usage import PAGE, output_of, sbatch, type_from_guide

DOCKERFILE = """
FROM busybox
RUN echo built >/page
CMD test -e /d/index.html || cp /page /d/index.html; exec httpd -f -p 8000 -h /d
"""
PROJECT = """
services:
  web: {build: ., cpus: 0.2, mem_limit: 32m, restart: always, ports: ["80:8000"], volumes: ["data:/d"]}
volumes:
  data: {external: true}
"""
FETCH = "curl --silent --fail --max-time 30 --cacert /root/ca.pem --connect-to ::127.0.0.1: https://shop.example/"
RUN = "fofoca run --image busybox --cpu 100m --memory 32M"
OUTSIDE_ADDRESS = "192.168.1.1"
"""The address of the site's bridge, which belongs to no host of the cluster."""


@pytest.fixture(scope="module")
def hosts(boot) -> list[Host]:
    first, second = hosts = boot(2)
    on_each(hosts, lambda host: type_from_guide(host, "apt install ./fofoca_*.deb"))
    second.run(re.search("fofoca cluster join .*", first.run("fofoca cluster create --hosts 1"))[0])
    first.run("fofoca settings set volumes/all size_max=1G && fofoca ingress set --nodes n1")
    first.wait_until("fofoca volume create data --node n2")
    return hosts


def captured(host: Host, peer: Host, script: str) -> tuple[str, str]:
    """Run a script, and return its output and the packets between the two hosts."""
    host.write("capture.py", CAPTURE)
    output = host.run(f"python3 capture.py packets {peer.address} sh -ec {shlex.quote(script)} 2>&1")
    return output, host.run("cat packets")


def test_link_carries_no_token_or_secret_without_any_set_up(hosts: list[Host]) -> None:
    first, second = hosts
    token = first.run("fofoca token create remote").strip()
    code = first.run("fofoca console").strip().rpartition("#code=")[2]
    address = f"{first.address}:8642"
    script = f"""
        export XDG_CONFIG_HOME=$PWD/remote
        echo {token} | fofoca login http://{address}
        echo horse-battery | fofoca secret create password -
        {RUN} --constraint node=n1 -- echo horse-battery
        fofoca cluster certificate >api-ca.pem
        curl -sS --cacert api-ca.pem --json '{{"code": "{code}"}}' https://{address}/console/session | tee session
        session=$(python3 -c 'import json; print(json.load(open("session"))["token"])')
        curl -sS --cacert api-ca.pem --oauth2-bearer $session https://{address}/v1/version
        curl -sS --oauth2-bearer exposed http://{address}/v1/version
    """
    output, packets = captured(second, first, script)
    assert all(text in output for text in ("as remote", "horse-battery", '"role":"admin"', "tls-needed")), output
    session = json.loads(second.run("cat session"))["token"]
    assert "Bearer exposed" in packets
    assert [text for text in (token[-20:], session[-20:], code, "horse-battery") if text in packets] == []


def test_token_is_not_sent_to_another_cluster(hosts: list[Host]) -> None:
    first, second = hosts
    token = Tokens(bytes(32)).create("remote", "user", time.time())
    refused = second.attempt(f"FOFOCA_API={first.address}:8642 FOFOCA_TOKEN={token} fofoca whoami")
    assert refused.returncode != 0
    assert "The token was not sent" in refused.stderr


def test_second_user_reaches_only_published_ports(hosts: list[Host]) -> None:
    first = hosts[0]
    on_each(hosts, lambda host: host.run("useradd --create-home --home-dir /srv/ben --uid 1500 ben"))
    serve = "echo private >/tmp/index.html; httpd -p 8001 -h /tmp; exec httpd -f -p 8000 -h /tmp"
    options = "--image busybox --cpu 100m --memory 32M --publish 8090:8001 --health-tcp 8000"
    first.run(f"fofoca service deploy notes {options} -- sh -c '{serve}'", user=USER)
    try:
        service = json.loads(first.run("fofoca service show notes --json", user=USER))
        addresses = (service["address"], service["instances"][0]["addresses"][0])
        urls = (f"{first.address}:8090", *(f"{address}:8000" for address in addresses))
        fetch = "; ".join(f"timeout 10 busybox wget -qO- {url} || echo refused" for url in urls)
        as_token_user = f"FOFOCA_TOKEN={first.run('fofoca token create ben').strip()}"
        for host in hosts:
            job = f"--quiet --constraint node={host.name} -- sh -c '{fetch}'"
            assert host.run(fetch, user=USER).split() == ["private"] * 3
            assert host.run(f"fofoca run --memory 64M {job}", user=USER).split() == ["private"] * 3
            for script in (fetch, f"fofoca run --memory 64M {job}", f"{as_token_user} {RUN} {job}"):
                output = host.run(f"runuser -l ben -c {shlex.quote(script)}")
                assert output.split() == ["private", "refused", "refused"], script
    finally:
        first.run("fofoca service rm notes", user=USER)


@pytest.fixture(scope="module")
def shop(hosts: list[Host]) -> None:
    first = hosts[0]
    BUILDER.build()
    first.write("buildah.tar", BUILDER.path.read_bytes())
    first.run("fofoca image import buildah buildah.tar")
    first.run("fofoca settings set policy/default user_images_max=10G nesting=everyone")
    first.run("mkdir shop")
    first.write("shop/Dockerfile", DOCKERFILE)
    first.write("shop/compose.yaml", PROJECT)
    first.run("cd shop && fofoca compose up --ingress shop.example")
    first.wait_until("fofoca ingress certificate show >/root/ca.pem")


@pytest.fixture
def outside_url(hosts: list[Host], tmp_path):
    (tmp_path / "index.html").write_text("reached\n")
    address = f"{OUTSIDE_ADDRESS}:8000"
    httpd = ["busybox", "httpd", "-f", "-p", address, "-h", tmp_path]
    with subprocess.Popen(["ip", "netns", "exec", SITE.namespace, *httpd]) as server:
        yield f"http://{address}/"
        server.kill()


def test_internal_task_cannot_reach_outside_hosts(hosts: list[Host], outside_url: str) -> None:
    fetch = f"sh -c 'timeout 5 wget -qO- {outside_url} || echo refused'"
    assert hosts[0].run(f"{RUN} -- {fetch}") == "reached\n"
    assert hosts[0].run(f"{RUN} --internal -- {fetch}") == "refused\n"


def test_only_the_same_user_reaches_a_task_on_the_other_host(hosts: list[Host]) -> None:
    first = hosts[0]
    for host in hosts:
        host.wait_until("nft list ruleset | grep 'queue .*bypass'")
    job = first.run(f"fofoca submit --image busybox --cpu 100m --memory 32M --constraint node=n2 -- {PAGE}").strip()
    try:
        address = first.wait_until(f"fofoca exec {job} -- hostname -i").strip()
        fetch = f"{RUN} --constraint node=n1 -- sh -c 'timeout 20 wget -qO- http://{address}:8080 || echo refused'"
        assert first.run(fetch) == "hello\n"
        token = first.run("fofoca token create ben").strip()
        assert first.run(f"FOFOCA_TOKEN={token} {fetch}") == "refused\n"
    finally:
        first.run(f"fofoca cancel {job}")


def test_srun_starts_mpi_program_with_the_bundled_server(hosts: list[Host]) -> None:
    hosts[0].run("fofoca slurm install /usr/local/bin")
    job = sbatch(hosts[0], "mpi", "--nodes=2", "srun --mpi=pmix sh -c 'mpi-sum; echo $PMIX_NAMESPACE'")
    output = output_of(hosts[0], "mpi", job)
    assert sorted(re.findall(r"rank (\d) of 2 on \S+: sum 1", output)) == ["0", "1"], output
    assert output.count("fofoca.") == 2


def test_no_request_fails_while_agents_restart(hosts: list[Host]) -> None:
    first, second = hosts
    small = "--image busybox --cpu 100m --memory 32M --stop-grace 0s"
    first.run(f"fofoca service deploy steady {small} --constraint node=n2 --health-tcp 8080 -- {PAGE}")
    address = re.search(r"address: +(\S+)", first.run("fofoca service show steady"))[1]
    fetch = f"timeout 20 wget -qO- http://{address}:8080"
    loop = f"while :; do {fetch} || echo failed; sleep 0.1; done"
    job = first.run(f"fofoca submit {small} --constraint node=n1 -- sh -c '{loop}'").strip()
    try:
        first.wait_until(f"fofoca logs {job} | grep hello")
        second.run("systemctl stop fofoca")
        first.run("systemctl restart fofoca")
        first.wait_until(f"fofoca exec {job} -- true")
        assert first.run(f"{RUN} --constraint node=n1 -- {fetch}") == "hello\n"
        second.run("systemctl start fofoca")
        first.wait_until("fofoca exec steady -- true")
        count = len(first.run(f"fofoca logs {job}").splitlines())
        first.wait_until(f"test $(fofoca logs {job} | wc -l) -gt {count + 10}")
        assert set(first.run(f"fofoca logs {job}").splitlines()) == {"hello"}
    finally:
        second.run("systemctl start fofoca")
        first.run(f"fofoca cancel {job}; fofoca service rm steady")


def test_built_project_is_served_over_https(hosts: list[Host], shop: None) -> None:
    assert hosts[0].wait_until(FETCH) == "built\n"


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_containers_reach_the_ingress(hosts: list[Host], shop: None, node: str) -> None:
    first = hosts[0]
    request = rf"(printf 'GET / HTTP/1.0\nHost: shop.example\n\n'; sleep 5) | nc -w 20 {first.address} 80"
    response = first.run(f'{RUN} --constraint node={node} -- sh -c "{request}"')
    assert "Location: https://shop.example/" in response


def test_ingress_keeps_running_through_agent_restart(hosts: list[Host], shop: None) -> None:
    first = hosts[0]
    caddy = first.run("pgrep -x caddy")
    first.run("systemctl stop fofoca")
    try:
        assert first.run(FETCH) == "built\n"
    finally:
        first.run("systemctl start fofoca")
    first.wait_until("fofoca exec shop-web -- true")
    assert first.run("pgrep -x caddy") == caddy


@pytest.fixture(scope="module")
def saving_job(hosts: list[Host]) -> str:
    """Return a job on n2 that has stored one checkpoint, and is in the middle of its next save."""
    first = hosts[0]
    script = "cat state && exit; echo whole >state; until test -e go; do sleep 1; done; (echo half; sleep 9999) >state"
    options = "--image busybox --cpu 100m --memory 32M --artifact state --checkpoint-every 4s"
    first.run("fofoca node cordon n1")
    job = first.run(f"fofoca submit {options} -- sh -c '{script}'").strip()
    first.wait_until(f"fofoca job show {job} | grep 'last checkpoint'")
    first.run(f"fofoca node uncordon n1 && fofoca exec {job} -- touch /run/work/go")
    first.wait_until(f"fofoca job show {job} | grep 'state is open for writing'")
    return job


def test_project_is_restored_after_the_loss_of_its_host(hosts: list[Host], shop: None, saving_job: str) -> None:
    first, second = hosts
    first.wait_until("fofoca volume backup set data --every never && fofoca volume backup create data")
    first.run("fofoca exec shop-web -- sh -c 'echo saved >/d/index.html'")
    first.run("fofoca volume backup create data")
    assert on_each(hosts, changes) == [[], []]
    second.cut_power()
    first.wait_until("fofoca nodes | grep -E '^n2 +failed'")
    first.run("fofoca volume restore --lost-host n2")
    assert first.wait_until(FETCH) == "saved\n"


def test_job_of_the_lost_host_resumes_from_its_complete_checkpoint(hosts: list[Host], saving_job: str) -> None:
    hosts[1].cut_power()
    hosts[0].wait_until(f"fofoca job show {saving_job} | grep succeeded")
    assert hosts[0].run(f"fofoca logs {saving_job}") == "whole\n"
