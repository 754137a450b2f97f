"""Measure the CPU time of common commands, as multiples of `python -I -S -c pass`.

    python benchmarks/cli/start.py [--runs 60] [--json]

A temporary account runs the agent's commands in a one-node lab, so the script requires root. The columns are:

- repeated: a loop of the command, including the CPU time of the command server and its workers
- single: a command that finds no server
- plain: the same script without the launcher
"""

import argparse
import json
import sys
from pathlib import Path

from node.host.public_programs import public_python

sys.path.append(str(Path(__file__).parents[1] / "queue"))
from steps import fofoca_lab, installed_programs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--runs", type=int, default=60, help="Length of each loop. Single commands run a fifth as often."
    )
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    program = Path(__file__).with_name("command_costs.py").read_text()
    with fofoca_lab(nodes=1) as (run, _):
        commands = installed_programs()
        rows = json.loads(run([public_python(commands), "-IS", "-c", program, str(commands), str(options.runs)]))
    if options.json:
        print(json.dumps(rows))
        return
    columns = ("repeated", "single", "plain")
    print(" " * 20 + "".join(f"{column:>19}" for column in columns) + f"{'Python':>11}")
    for name, row in rows.items():
        python_ms = row["python_ms"]
        costs_ms = [row[f"{column}_ms"] for column in columns]
        cells = "".join(f"{cost_ms:8.1f} ms{cost_ms / python_ms:6.2f} x" for cost_ms in costs_ms)
        print(f"{name:20}{cells}{python_ms:8.1f} ms")


if __name__ == "__main__":
    main()
