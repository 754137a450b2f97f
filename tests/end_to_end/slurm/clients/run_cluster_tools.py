"""Use cluster_tools to run functions as jobs and arrays, including one that fails and one that exceeds its memory
request.
"""

import cluster_tools
from cluster_tools.schedulers.cluster_executor import RemoteException, RemoteOutOfMemoryException


def square(number):
    return number * number


def fill(size_mb):
    return sum(bytearray(b"x") * (size_mb << 20))


if __name__ == "__main__":
    with cluster_tools.get_executor("slurm", job_resources={"mem": "150M"}) as executor:
        assert executor.submit(square, 7).result() == 49
        large = executor.submit(fill, 400)
        assert list(executor.map(square, [2, 3])) == [4, 9]
        assert type(executor.submit(square, "text").exception()) is RemoteException
        assert type(large.exception()) is RemoteOutOfMemoryException
