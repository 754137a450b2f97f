"""Read and write the named clusters that `fofoca login` stores in ~/.config/fofoca/clusters.json."""

import json
import os
from typing import NamedTuple
lazy import tempfile

from fofoca.errors import ClientError, InvalidArgument


class Login(NamedTuple):
    """The addresses of a cluster and the user's credentials for it."""

    urls: tuple[str, ...]
    """The URL that the user logged in to, followed by the URLs of the other nodes."""
    token: str = ""
    ca_file: str = ""


class Logins(NamedTuple):
    """The contents of clusters.json. `current` is the name of the default cluster, or ""."""

    current: str
    clusters: dict[str, Login]

    def named(self, name: str) -> Login:
        """Return a stored login. Raises InvalidArgument if there is none."""
        if name not in self.clusters:
            hint = f"Stored clusters: {', '.join(sorted(self.clusters))}. " if self.clusters else ""
            raise InvalidArgument("cluster", name, f"{hint}Run `fofoca login URL --name NAME` to add a cluster.")
        return self.clusters[name]


def config_path(name: str) -> str:
    """Return the path of a file in the user's configuration directory."""
    return os.path.join(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "fofoca", name)


def read_logins() -> Logins:
    """Return the stored logins. Raises ClientError if the file exists but is unreadable or damaged."""
    path = config_path("clusters.json")
    if not os.path.exists(path):
        return Logins(current="", clusters={})
    try:
        with open(path, "rb") as file:
            raw = json.load(file)
        clusters = {
            name: Login(tuple(map(str, cluster["urls"])), str(cluster["token"]), str(cluster["ca_file"]))
            for name, cluster in raw["clusters"].items()
        }
        return Logins(str(raw["current"]), clusters)
    except OSError as error:
        raise ClientError(f"Cannot read {path}: {error.strerror}.") from None
    except ValueError, TypeError, KeyError, AttributeError, RecursionError:
        raise ClientError(f"{path} is damaged. Delete it, and run `fofoca login` again.") from None


def write_logins(logins: Logins) -> None:
    """Replace the file atomically with one that only its owner can read. Raises ClientError on failure."""
    path = config_path("clusters.json")
    raw = {"current": logins.current, "clusters": {name: login._asdict() for name, login in logins.clusters.items()}}
    try:
        os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
        descriptor, temporary = tempfile.mkstemp(prefix=".clusters.", dir=os.path.dirname(path))  # mode 0600
        with open(descriptor, "w", encoding="utf-8") as file:
            json.dump(raw, file, indent=2)
            file.flush()
            os.fsync(descriptor)
        os.replace(temporary, path)
    except OSError as error:
        raise ClientError(f"Cannot write {path}: {error.strerror}.") from None
