"""Serve a site over HTTPS from two emulated hosts, and restore its volume after its host has lost power."""

from __future__ import annotations

import re

from tests.hosts.machines import on_each
from tests.hosts.usage import type_from_guide

SERVE = "sh -c 'test -e /d/index.html || echo new >/d/index.html; exec httpd -f -p 8000 -h /d'"
FETCH = "curl --silent --fail --max-time 30 --cacert /root/ca.pem --connect-to ::127.0.0.1: https://shop.example/"


def test_site_survives_an_agent_restart_and_the_loss_of_its_host(boot) -> None:
    first, second = hosts = boot(2)
    on_each(hosts, lambda host: type_from_guide(host, "apt install ./fofoca_*.deb"))
    first.run("apt-get install -y caddy && systemctl disable --now caddy")
    second.run(re.search("fofoca cluster join .*", first.run("fofoca cluster create --hosts 1"))[0])
    first.run("fofoca settings set volumes/all size_max=1G && fofoca ingress set --nodes n1")
    first.wait_until("fofoca volume create data --node n2")
    options = "--image busybox --cpu 100m --memory 32M --volume data:/d --ingress shop.example:8000"
    first.run(f"fofoca service deploy shop --detach {options} -- {SERVE}")
    assert first.wait_until(f"fofoca ingress certificate show >/root/ca.pem && {FETCH}") == "new\n"

    # Containers reach the ingress of their own node and that of another node.
    request = rf"(printf 'GET / HTTP/1.0\nHost: shop.example\n\n'; sleep 5) | nc -w 20 {first.address} 80"
    for node in ("n1", "n2"):
        response = first.run(
            f'fofoca run --image busybox --cpu 100m --memory 32M --constraint node={node} -- sh -c "{request}"'
        )
        assert "Location: https://shop.example/" in response

    caddy = first.run("pgrep -x caddy")
    first.run("fofoca exec shop -- sh -c 'echo saved >/d/index.html'; systemctl stop fofoca")
    assert first.run(FETCH) == "saved\n"
    first.run("systemctl start fofoca")
    first.wait_until("fofoca volume backup set data --every never && fofoca volume backup create data")
    assert first.run("pgrep -x caddy") == caddy

    second.cut_power()
    first.wait_until("fofoca nodes | grep -E '^n2 +failed'")
    first.run("fofoca volume restore --lost-host n2")
    assert first.wait_until(FETCH) == "saved\n"
