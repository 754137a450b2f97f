"""Forecast each day's sales from the previous days, and measure the error of these forecasts."""

import argparse
import csv
import statistics
from pathlib import Path

FIRST_FORECAST_DAY = 28

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("data", type=Path, help="CSV file with a column `sales`")
parser.add_argument("--days", type=int, default=1, help="number of earlier days to average")
parser.add_argument("--step", type=int, default=1, help="distance between these days: 7 selects the same weekday")
options = parser.parse_args()
if not 0 < options.days * options.step <= FIRST_FORECAST_DAY:
    parser.error(f"the days must lie within the previous {FIRST_FORECAST_DAY}")

with options.data.open() as file:
    sales = [int(row["sales"]) for row in csv.DictReader(file)]

errors = []
for day in range(FIRST_FORECAST_DAY, len(sales)):
    earlier = [sales[day - count * options.step] for count in range(1, options.days + 1)]
    errors.append(abs(statistics.mean(earlier) - sales[day]))

result = f"error {statistics.mean(errors):.1f} with days={options.days} step={options.step}"
print(result)
# All tasks of a sweep can share one directory, so each needs its own file name.
Path("results").mkdir(exist_ok=True)
Path(f"results/{options.days}-{options.step}.txt").write_text(result + "\n")
