#!/bin/bash
# Trains 02_digits_mlp.py on two nodes. Run it from the repository root, on a shared file system:
#
#     sbatch examples/slurm.sbatch [--epochs N …]
#
# This script runs once, on the first node. horarun execs srun, which starts the ranks. With exec,
# the shell does not exit on a signal while the ranks still run.
#SBATCH --job-name=digits
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=2
#SBATCH --cpus-per-task=1
#SBATCH --time=00:10:00
#SBATCH --output=%x-%j.out

export OMP_NUM_THREADS=$SLURM_CPUS_PER_TASK
exec horarun --slurm python examples/02_digits_mlp.py "$@"
