#!/bin/bash
#SBATCH --job-name=pi
#SBATCH --nodes=3 --ntasks-per-node=1
#SBATCH --mem=256M --time=5:00
#SBATCH --output=pi.out
set -eu

# Open MPI 5 tries IPv6 first, but a lab routes only IPv4 between its nodes.
export OMPI_MCA_btl_tcp_disable_family=6

srun ./pi
