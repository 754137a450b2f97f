#!/bin/sh
# size.sh TRACE: find the cheapest set of nodes on which 95% of the jobs start within two hours.
# Prices are per node and hour, in any currency.
exec fofoca sim size "$1" --target 'p95_wait<2h' \
    --node-type small:cpu=16,memory=64G,price=1 \
    --node-type large:cpu=64,memory=256G,price=3.5
