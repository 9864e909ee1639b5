"""ssh, mpirun, torchrun, Slurm and Kubernetes, and the ranks that they start."""
