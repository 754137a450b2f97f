"""Map over a future, and merge the calls' files in a job that depends on the map."""

import time
from pathlib import Path

import fofoca

ORDER = Path("order").resolve()


def record(text, seconds=0):
    time.sleep(seconds)
    with ORDER.open("a") as file:
        print(text, file=file)
    return "call"


with fofoca.Client() as client, fofoca.Executor(client, cpu=0.25, memory="128M") as pool:
    prepared = pool.submit(record, "prepare", 1)
    results = pool.map(record, [prepared] * 3, [2, 0, 0], chunksize=1)
    merge = client.submit(f"echo merge >>{ORDER}", dependency=[results.job], cpu=0.25)
    print(merge.wait().state, list(results))
print(ORDER.read_text().split())

# Output:
# = succeeded ['call', 'call', 'call']
# = ['prepare', 'call', 'call', 'call', 'merge']
