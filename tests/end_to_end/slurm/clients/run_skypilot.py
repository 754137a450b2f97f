"""Use SkyPilot's Slurm client to inspect the cluster, submit a job, list its nodes and steps, and cancel it."""

import os
import time
from pathlib import Path

os.environ["SKYPILOT_DISABLE_USAGE_COLLECTION"] = "1"
from sky.adaptors.slurm import SlurmClient  # after usage collection is disabled


def until(condition):
    while not (value := condition()):
        time.sleep(0.5)
    return value


client = SlurmClient(is_inside_slurm_cluster=True)
partition = client.get_default_partition()
assert client.get_partitions() == [partition]
names = sorted(node.node for node in client.info_nodes())
assert names == sorted(client.get_all_node_details()) == ["n1", "n2", "n3"]
assert int(client.node_details("n1")["CPUTot"]) == client.info_nodes()[0].cpus
assert "cgroup" in client.get_proctrack_type()
assert "MEMORY" in client.get_select_type_parameters().upper()

Path("job.sh").write_text("#!/bin/bash\n#SBATCH -J sky -N2 --mem=100M --wait-all-nodes=1\nsrun -J ray sleep 600\n")
job = client.submit_job(partition, "sky", "job.sh")
until(lambda: client.get_job_state(job) == "RUNNING")
assert client.query_jobs("sky", ["running"]) == [job]
nodes, addresses = client.get_job_nodes(job)
assert len(nodes) == len(set(addresses)) == 2
assert client.get_all_jobs_gres() == {}
until(lambda: [step for step in client.list_job_steps(job) if step.name == "ray"])
client.cancel_jobs_by_name("sky")
until(lambda: not client.get_jobs_state_by_name("sky"))
