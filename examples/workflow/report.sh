#!/bin/sh
# Combine the results of the two previous steps.
set -eu
echo "Total sales: $(cat /data/total.txt)"
echo "Best region: $(head -n 1 /data/ranking.txt | cut -d ' ' -f 2)"
