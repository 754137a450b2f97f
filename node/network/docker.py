"""Allow container traffic through Docker's firewall, which drops all forwarded packets that no rule accepts.

Docker evaluates its DOCKER-USER chain first and never modifies it, so the rules are added there. Packets from
containers to Docker's own networks return to Docker's rules, which handle the ports published there.
"""

import shutil
from collections.abc import Iterable, Iterator

from node.host.preflight.firewall import FORWARDED_MARK
from node.network.bridges import NetworkError, has_interface, run

LINK = "docker0"
CHAIN = "DOCKER-USER"
PROGRAMS = ("iptables", "ip6tables")
"""These programs work whether Docker's rules are in nftables or in iptables-legacy."""
FORWARDED = f"-m mark --mark {FORWARDED_MARK} -j ACCEPT"
"""Accepts connections to published ports that are forwarded to another node. Accepting all translated connections would
bypass the operator's own rules for Docker's published ports."""


def allow_bridges(bridges: Iterable[str]) -> bool:
    """Add missing rules to Docker's chain, if it exists.

    Return whether any were added. Raises NetworkError on failure.
    """
    changed = False
    groups = [list(_rules(bridge)) for bridge in bridges]
    groups.append([FORWARDED])
    if has_interface(LINK):
        for program, installed_rules in _chains():
            for rules in groups:
                if not all(f"-A {CHAIN} {rule}" in installed_rules for rule in rules):
                    _remove(program, installed_rules, rules)
                    for rule in reversed(rules):  # -I inserts at the top
                        run(program, "-w", "-I", CHAIN, *rule.split())
                    changed = True
    return changed


def remove(bridges: Iterable[str]) -> None:
    """Remove the rules from Docker's chain. Raises NetworkError on failure."""
    rules = [*(rule for bridge in bridges for rule in _rules(bridge)), FORWARDED]
    for program, installed_rules in _chains():
        _remove(program, installed_rules, rules)


def _remove(program: str, installed_rules: Iterable[str], rules: Iterable[str]) -> None:
    for rule in rules:
        if f"-A {CHAIN} {rule}" in installed_rules:
            run(program, "-w", "-D", CHAIN, *rule.split())


def _chains() -> Iterator[tuple[str, list[str]]]:
    """Yield each program that has Docker's chain, with the chain's rules."""
    for program in PROGRAMS:
        if shutil.which(program) is not None:
            try:
                installed_rules = run(program, "-w", "-S", CHAIN).splitlines()
            except NetworkError:  # the chain does not exist
                continue
            yield program, installed_rules


def _rules(bridge: str) -> Iterator[str]:
    """Yield the rules in order, formatted as iptables prints them."""
    yield f"-o {bridge} -j ACCEPT"
    yield f"-i {bridge} -o docker+ -j RETURN"
    yield f"-i {bridge} -o br-+ -j RETURN"
    yield f"-i {bridge} -j ACCEPT"
