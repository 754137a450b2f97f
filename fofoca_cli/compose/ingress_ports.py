"""Replace published ports with ingress rules, for `fofoca compose up --ingress [PORT=]HOST[/PATH]`."""

import re
from collections.abc import Mapping, Sequence

from fofoca_cli.compose.values import Table
from fofoca_cli.support.exit_codes import CommandError
from scheduler.model.spec.ingress import parse_rule

HTTP_PORT = 80
HTTPS_PORT = 443


def move_ports_to_ingress(bodies: Mapping[str, Table], values: Sequence[str]) -> list[str]:
    """Change the request bodies of services in place, and return warnings. Raises CommandError."""
    routes = list(dict.fromkeys(map(_parse, values)))
    published = {name: _tcp_ports(body) for name, body in bodies.items()}
    _check(routes, {port for ports in published.values() for port in ports})
    warnings = []
    for name, ports in published.items():
        rules = [f"{address}:{ports[port]['port']}" for port, address in routes if port in ports]
        if not rules:
            continue
        deploy = bodies[name].setdefault("deploy", {})
        deploy["ingress"] = list(dict.fromkeys([*deploy.get("ingress", ()), *rules]))
        ingress_ports = {port for port, _ in routes}
        if HTTPS_PORT in ports.keys() - ingress_ports:
            ingress_ports.add(HTTPS_PORT)
            warnings.append(f"port 443 of {name} is not published, because the ingress serves HTTPS for it")
        removed = [entry for port, entry in ports.items() if port in ingress_ports]
        networking = bodies[name]["networking"]
        networking["publish"] = [entry for entry in networking["publish"] if entry not in removed]
    return warnings


def _parse(text: str) -> tuple[int, str]:
    match = re.fullmatch(r"(?:([0-9]{1,5})=)?(.+)", text)
    if match is None or parse_rule(f"{match[2]}:{HTTP_PORT}") is None:
        raise CommandError(
            f"--ingress: {text!r} is not valid. Use [PORT=]HOST[/PATH] with a lowercase host name, such as "
            "shop.example or 81=admin.example."
        )
    port, address = match.groups()
    return int(port or HTTP_PORT), address


def _tcp_ports(body: Table) -> dict[int, Table]:
    """Return a service's public TCP ports, by their numbers on the nodes. A port on loopback must stay private."""
    return {
        entry.get("host_port") or entry["port"]: entry
        for entry in body.get("networking", {}).get("publish", ())
        if entry.get("protocol", "tcp") == "tcp" and not entry.get("loopback")
    }


def _check(routes: Sequence[tuple[int, str]], published: set[int]) -> None:
    addresses = set()
    for port, address in routes:
        if port not in published:
            remedy = "Omit the option."
            if published:
                remedy = f"Use PORT={address} with one of these ports: {', '.join(map(str, sorted(published)))}."
            raise CommandError(f"--ingress: None of the selected services has the public TCP port {port}. {remedy}")
        if address in addresses:
            raise CommandError(f"--ingress: {address} cannot lead to two ports. Give each its own host name or path.")
        addresses.add(address)
