#!/bin/sh
# Rank the regions by their sales.
set -eu
awk '{ sum[$1] += $2 } END { for (region in sum) print sum[region], region }' /data/sales.txt | sort -rn >/data/ranking.txt
