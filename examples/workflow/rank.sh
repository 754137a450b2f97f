#!/bin/sh
# Rank the regions by their sales.
set -eu
awk '{ sum[$1] += $2 } END { for (region in sum) print sum[region], region }' sales.txt | sort -rn >ranking.txt
