#!/bin/sh
# Combine the results of the two previous steps.
set -eu
echo "Total sales: $(cat total.txt)"
echo "Best region: $(head -n 1 ranking.txt | cut -d ' ' -f 2)"
