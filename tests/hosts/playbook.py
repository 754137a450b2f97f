"""Run a copy of examples/ansible against emulated hosts, which have the names and addresses of its inventory."""

import base64
import json
import re
import shutil
from pathlib import Path

from tests.hosts.images import CHECKOUT, current_package, run
from tests.hosts.machines import SSH_OPTIONS, Site

KEY = base64.b64encode(b"the key of the emulated cluster.").decode()


class Playbook:
    def __init__(self, site: Site, directory: Path) -> None:
        self._site = site
        self._directory = directory
        shutil.copytree(CHECKOUT / "examples/ansible", directory, dirs_exist_ok=True)
        for suffix in ("deb", "rpm"):
            (directory / f"fofoca.{suffix}").symlink_to(current_package(suffix))
        self.write_variables(
            "group_vars/fofoca",
            fofoca_cluster_key=f"{KEY}\n",
            ansible_user="root",
            ansible_ssh_private_key_file=str(site.image.key),
            ansible_ssh_args=" ".join(["-F none", *(f"-o {option}" for option in SSH_OPTIONS)]),
            ansible_ssh_common_args=f"-o ControlPath={site.directory}/{{{{ inventory_hostname }}}}.ssh",
        )

    def write_variables(self, name: str, **variables: object) -> None:
        path = self._directory / f"{name}.json"
        path.parent.mkdir(exist_ok=True)
        path.write_text(json.dumps(variables))

    def run(self, *options: str) -> dict[str, int]:
        """Return the number of tasks that changed each host. Raises BuildError if a task fails."""
        in_site = ("ip", "netns", "exec", self._site.namespace, "env", "-C", self._directory, "LC_ALL=C.UTF-8")
        output = run(*in_site, "ansible-playbook", "site.yml", "--verbose", "--diff", *options)
        print(output)
        assert KEY not in output
        return {host: int(count) for host, count in re.findall(r"(?m)^(n\d) +: ok=\d+ +changed=(\d+)", output)}
