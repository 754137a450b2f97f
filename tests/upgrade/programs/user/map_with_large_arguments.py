"""Map over large arguments, and follow the map's job by its ID."""

import os

import fofoca

with fofoca.Client() as client, fofoca.Executor(client, cpu=0.25, memory="128M") as pool:
    results = pool.map(len, [os.urandom(200_000) for _ in range(3)], chunksize=1)
    print(list(results))
    print("attached:", list(pool.attach_map(results.job.id)))
    print("tasks that a dependent job waits for:", len(client.job(results.job.id).tasks()))

# Changed in 0.10: The ID covered only a part of the map, so a dependent job started too early.
# Output:
# = [200000, 200000, 200000]
# = attached: [200000, 200000, 200000]
# - tasks that a dependent job waits for: 1
# + tasks that a dependent job waits for: 3
