"""The domains in which a container looks for names without one: its job's, the cluster's, then its host's.

Owns their order and bound. May not know: who answers (server.py).
"""

from __future__ import annotations

from pathlib import Path

from node.base.host.durable_file import read_text_or_empty

RESOLV_CONF = Path("/etc/resolv.conf")
DOMAINS_MAX = 6
BYTES_MAX = 250
"""As many as C libraries take: glibc six until 2.26, musl a line of 256 bytes."""


def search_domains(cluster_domains: tuple[str, ...], path: Path = RESOLV_CONF) -> str:
    domains = " ".join(cluster_domains)
    for domain in _host_domains(read_text_or_empty(path))[: DOMAINS_MAX - len(cluster_domains)]:
        if domain not in domains.split() and len(f"{domains} {domain}".encode()) <= BYTES_MAX:
            domains += f" {domain}"
    return domains


def _host_domains(text: str) -> list[str]:
    """Return what the last `search` or `domain` of a resolv.conf says, which is the one that counts."""
    directives = [words for words in map(str.split, text.splitlines()) if words[:1] in (["search"], ["domain"])]
    return [domain for domain in directives[-1][1:] if domain != "."] if directives else []
