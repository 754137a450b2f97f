"""A Python call prefers the node that has produced its inputs."""

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

JOB = {"argv": ["sleep", "1"], "image": "busybox"}


@with_shell
def test_call_runs_on_the_node_of_its_input(shell: Shell) -> None:
    shell.start_cluster([HostSpec() for _ in range(3)])
    client = shell.client()
    for node in ("n1", "n2", "n3") * 2:
        producer = client.submit(JOB["argv"], image="busybox", constraint=f"node={node}")
        body = {
            **JOB,
            "files": {"inputs": [{"job": producer.id, "directory": f".fofoca/needs/{producer.id}"}]},
            "queueing": {"after": [{"kind": "afterok", "job": producer.id}]},
        }
        consumer = client.job(client.request("POST", "/v1/jobs", body)["id"])
        consumer.wait()
        assert consumer.tasks()[0].node == node
