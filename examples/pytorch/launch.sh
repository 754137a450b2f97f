#!/bin/sh
# Start the workers of one node. Fofoca runs this script once on each node.

# PyTorch would start a thread for each core of the host, regardless of --cpu.
# Set this to the task's cores divided by --nproc-per-node.
export OMP_NUM_THREADS=1

exec torchrun --nnodes "$WORLD_SIZE" --node-rank "$RANK" --nproc-per-node 1 \
    --master-addr "$MASTER_ADDR" --master-port "$MASTER_PORT" train.py
