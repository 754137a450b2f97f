#!/bin/sh
# Count the months that it takes to repay a loan of 150,000, for one row of parameters.csv.
set -eu

# The array's indices start at 1, and the first line of the file is the header.
row=$(sed -n "$((FOFOCA_TASK_INDEX + 1))p" parameters.csv)

# Each task has its own work directory, so all tasks can use the same file name.
echo "$row" | awk -F, '{
    for (debt = 150000; debt > 0; months++) debt += debt * $1 / 1200 - $2
    print $1 "," $2 "," months
}' >result.csv
