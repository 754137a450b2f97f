"""Remove the ingress from a host that leaves its cluster."""

from node.agent.data_directory import DataDirectory
from node.features.ingress.caddy_process import CaddyProcess


def remove(directory: DataDirectory) -> None:
    CaddyProcess(directory.ingress).remove()
