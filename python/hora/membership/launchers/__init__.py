"""One module per launcher that can start a rank: horarun, torchrun, MPI, Slurm."""
