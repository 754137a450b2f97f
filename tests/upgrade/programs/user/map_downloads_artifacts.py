"""Download the files that the calls of a map have written from an upload."""

from pathlib import Path

import fofoca


def render(number):
    Path("plots").mkdir(exist_ok=True)
    Path(f"plots/{number}.txt").write_text(Path("title.txt").read_text() * number)


Path("title.txt").write_text("plot ")
with fofoca.Executor(cpu=0.25, memory="128M", upload=["title.txt"], artifacts=["plots"], retries=1, time="5m") as pool:
    results = pool.map(render, range(4), chunksize=2)
    print(list(results))
    results.job.wait()
    results.job.download(".results")
for path in sorted(Path(".results").rglob("*")):
    if path.is_file():
        print(path, *(path.read_text().split() if path.suffix == ".txt" else ()))

# Output:
# = [None, None, None, None]
# = .results/0/.fofoca/result
# = .results/0/plots/0.txt
# = .results/0/plots/1.txt plot
# = .results/1/.fofoca/result
# = .results/1/plots/2.txt plot plot
# = .results/1/plots/3.txt plot plot plot
