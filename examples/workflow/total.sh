#!/bin/sh
# Add up all sales.
set -eu
awk '{ sum += $2 } END { print sum }' /data/sales.txt >/data/total.txt
