"""Read the simulator's exit codes and JSON for a generated trace."""

import json
import subprocess
from pathlib import Path


def simulate(line):
    done = subprocess.run(f"fofoca sim {line} --json", shell=True, stdout=subprocess.PIPE, check=False)
    print(line.split()[0], "exits with", done.returncode)
    return json.loads(done.stdout)


with open("trace.swf", "w") as trace:
    for job in range(1, 200):
        cores = 1 + job % 4
        print(
            job, job * 900, -1, 600 + job % 7 * 500, cores, -1, -1, cores, 4000, -1, 1, 1 + job % 3, end=" ", file=trace
        )
        print("1 -1 1 1 -1 -1", file=trace)
Path("cluster.toml").write_text('[[node]]\nname = "c"\ncount = 2\ncpu = 4\nmemory = "16G"\n')

runs = simulate("run trace.swf --processors 8 --policy fcfs --policy easy --policy fofoca")["runs"]
print([(run["policy"], round(run["mean_wait_s"])) for run in runs])
print([round(row["figures"]["mean_wait_s"]) for row in simulate("sweep trace.swf --processors 8,12 --out .sweep")])
print(simulate("size trace.swf --target 'p95_wait<10m' --resamples 2")["nodes"])
simulate("size trace.swf --target 'utilisation>99.9%' --target 'p95_wait<1s' --resamples 0")
wait = simulate("compare trace.swf cluster.toml --add 1xc --runs 2")["figures"]["mean_wait_s"]
print(round(wait["before"]), round(wait["after"]))
plan = simulate("plan trace.swf --cluster cluster.toml --target 'p95_wait<10m' --node-type c:cpu=4,memory=16G,price=10")
print(plan["verdict"], plan["recommendation"]["add"], plan["recommendation"]["cost"])
print("advises overcommit:", any("Overcommit" in option["change"] for option in plan["alternatives"]))

# Changed in 0.10: The plan advised overcommit from a trace without usage, which cannot show whether that is safe.
# Output:
# = run exits with 0
# = [('fcfs', 171), ('easy', 157), ('fofoca', 157)]
# = sweep exits with 0
# = [157, 0]
# = size exits with 0
# = {'processor': 9}
# = size exits with 2
# = compare exits with 0
# = 189 0
# = plan exits with 0
# = buy {'c': 1} 10.0
# - advises overcommit: True
# + advises overcommit: False
