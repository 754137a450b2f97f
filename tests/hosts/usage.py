"""The commands that operators and users type on emulated hosts."""

from tests.hosts.images import CHECKOUT
from tests.hosts.machines import USER, Host, wait_for

GUIDE = "docs/operations/install.md"
PAGE = "sh -c 'echo hello >/tmp/index.html; exec httpd -f -p 8080 -h /tmp'"
UNFINISHED = ("PENDING", "RUNNING", "REQUEUED", "COMPLETING", "CONFIGURING", "SUSPENDED")


def type_from_guide(host: Host, command: str) -> str:
    """Run a command that the installation guide contains, and confirm apt's question."""
    assert command in (CHECKOUT / GUIDE).read_text()
    return host.run(f"{command} 2>&1", stdin=b"y\n")


def deploy_web(host: Host, replicas: int = 1) -> None:
    """Deploy a service that responds with "hello" at port 8088, and wait until all its instances are ready."""
    host.run(
        f"fofoca service deploy web --detach --image busybox --cpu 100m --replicas {replicas} -p 8088:8080 -- {PAGE}"
    )
    wait_for_web(host, replicas)


def wait_for_web(host: Host, replicas: int = 1) -> None:
    host.wait_until(f"fofoca service ls | grep -E '^web .*healthy +{replicas}/{replicas}'")
    assert host.wait_until(f"curl --silent --fail --max-time 30 http://{host.address}:8088") == "hello\n"


def sbatch(host: Host, name: str, options: str, script: str) -> str:
    """Submit a script as the directory user, from the NFS home, and return the job's ID. The output is in NAME.out."""
    text = f"#!/bin/bash\n#SBATCH --output={name}.out --open-mode=append --mem=200M {options}\nset -e\n{script}\n"
    return host.run(f"cat >{name}.sh && sbatch --parsable {name}.sh", user=USER, stdin=text.encode()).strip()


def final_states(host: Host, job: str) -> list[str]:
    """Wait until a job has finished, and return the state of each of its elements."""

    def finished() -> list[str]:
        states = host.attempt(f"sacct --jobs {job} --allocations --noheader --parsable2 --format State").stdout.split()
        return [] if set(states) & set(UNFINISHED) else states

    return wait_for(finished, f"job {job} to finish")


def output_of(host: Host, name: str, job: str) -> str:
    """Wait until a script from `sbatch` has succeeded, and return its output."""
    states = final_states(host, job)
    output = host.attempt(f"cat {name}.out", user=USER).stdout
    assert set(states) == {"COMPLETED"}, output + host.attempt(f"fofoca job {job}").stdout
    return output
