"""Parse the text syntax of ports, mounts and similar options into API values. The parsers raise InvalidArgument."""

from typing import Any

from fofoca.errors import InvalidArgument
from fofoca.quantities import parse_size


def parse_port(text: str) -> dict[str, Any]:
    """Parse `8080:80`, `80` or `53/udp`, each with an optional `:local` or `:loopback` suffix."""
    scope = next((scope for scope in ("local", "loopback") if text.endswith(f":{scope}")), "")
    mapping = text.removesuffix(f":{scope}") if scope else text
    ports, _, protocol = mapping.partition("/")
    host_port, colon, port = ports.rpartition(":")
    is_valid = port.isascii() and port.isdecimal()
    if colon:
        is_valid = is_valid and host_port.isascii() and host_port.isdecimal()
    if not is_valid or protocol not in ("", "tcp", "udp") or mapping.endswith("/"):
        expected = "[HOST:]PORT[/tcp or /udp][:local or :loopback], such as 8080:80"
        raise InvalidArgument("publish", text, f"Use {expected}.")
    fields: dict[str, Any] = {"port": int(port)}
    if host_port:
        fields["host_port"] = int(host_port)
    if protocol:
        fields["protocol"] = protocol
    if scope:
        fields[scope] = True
    return fields


def parse_host(text: str) -> str:
    """Parse `NAME:ADDRESS` or `NAME=ADDRESS`. An IPv6 address can be in brackets."""
    name, _, address = text.replace("=", ":", 1).partition(":")
    return f"{name}={address.strip('[]')}"


def parse_http_check(text: str, name: str) -> dict[str, Any]:
    port, slash, path = text.partition("/")
    if not port.isdecimal():
        raise InvalidArgument(name, text, "Use PORT or PORT/PATH, such as 8080/healthz.")
    if not slash:
        return {"port": int(port)}
    return {"port": int(port), "path": f"/{path}"}


def parse_statuses(text: str, name: str) -> dict[str, int]:
    low, _, high = text.partition("-")
    if not low.isdecimal() or not (high or low).isdecimal():
        raise InvalidArgument(name, text, "Use MIN-MAX, such as 200-299.")
    return {"status_min": int(low), "status_max": int(high or low)}


def parse_capability(name: str) -> str:
    """Normalize a capability name, so that `NET_RAW` and `CAP_NET_RAW` become `net_raw`."""
    return name.lower().removeprefix("cap_")


def parse_volume(text: str) -> dict[str, Any]:
    """Parse `homes:shimoo/home:/home/shimoo[:ro]`, `homes/shimoo/home:/home/shimoo` or `data:/data:ro`."""
    words = text.split(":")
    read_only = words[-1] == "ro"
    if len(words) > 1 and words[-1] in ("ro", "rw"):
        words = words[:-1]
    name, _, subdirectory = words[0].partition("/")
    if not name:
        raise InvalidArgument(
            "volume",
            text,
            "Specify a volume by its name, not by a host path: "
            "NAME[/DIR]:TARGET[:ro]. Operators define host volumes in files.volumes.",
        )
    if len(words) == 3 and not subdirectory:
        subdirectory = words[1]
    elif len(words) != 2:
        raise InvalidArgument("volume", text, "Use NAME[/DIR]:TARGET[:ro] or NAME:DIR:TARGET[:ro].")
    fields = {"name": name, "target": words[-1], "folder": subdirectory, "read_only": read_only}
    return {key: value for key, value in fields.items() if value not in ("", False)}


def parse_tmpfs(text: str) -> dict[str, Any]:
    """Parse TARGET:SIZE, such as `/run:16M`."""
    target, colon, size = text.rpartition(":")
    if not colon:
        raise InvalidArgument("tmpfs", text, "Use TARGET:SIZE, such as /run:16M.")
    return {"target": target, "size_bytes": parse_size(size, "tmpfs")}


def parse_scratch(text: str) -> dict[str, Any]:
    """Parse SIZE[:TARGET], such as `1G` or `1G:/work`."""
    size, colon, target = text.partition(":")
    fields = {"size_bytes": parse_size(size, "scratch")}
    return {**fields, "target": target} if colon else fields
