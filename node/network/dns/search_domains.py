"""Build a container's DNS search list: the job's domain, the cluster's domain, and then the host's domains."""

from pathlib import Path

from node.host.durable_file import read_text_or_empty

RESOLV_CONF = Path("/etc/resolv.conf")
DOMAINS_MAX = 6
BYTES_MAX = 250
"""The limits of C libraries: glibc before 2.26 accepts six domains, and musl accepts a line of 256 bytes."""


def search_domains(cluster_domains: tuple[str, ...], path: Path = RESOLV_CONF) -> str:
    domains = " ".join(cluster_domains)
    for domain in _host_domains(read_text_or_empty(path))[: DOMAINS_MAX - len(cluster_domains)]:
        if domain not in domains.split() and len(f"{domains} {domain}".encode()) <= BYTES_MAX:
            domains += f" {domain}"
    return domains


def _host_domains(text: str) -> list[str]:
    """Return the domains of the last `search` or `domain` line in a resolv.conf, which overrides earlier ones."""
    directives = [words for words in map(str.split, text.splitlines()) if words[:1] in (["search"], ["domain"])]
    if not directives:
        return []
    _keyword, *domains = directives[-1]
    return [domain for domain in domains if domain != "."]
