#!/bin/sh
# Add up all sales.
set -eu
awk '{ sum += $2 } END { print sum }' sales.txt >total.txt
