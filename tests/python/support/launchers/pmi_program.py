"""A rank that runs the steps of pmi_ranks.py. Its arguments are an MPI library and the steps."""

import contextlib
import ctypes
import os
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))  # this file runs as a script

from support.jobs import bare as hvd

library, *steps = sys.argv[1:]
names = "OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID", "PMIX_RANK"
rank = int(next(os.environ[name] for name in names if name in os.environ))
mpi = ctypes.CDLL(library, ctypes.RTLD_GLOBAL) if "MPI_Init" in steps else None
for step in steps:
    if step == "MPI_Init":
        assert mpi.MPI_Init(None, None) == 0
    elif step == "MPI_Finalize":
        assert mpi.MPI_Finalize() == 0
    elif step == "fork":
        if (child := os.fork()) == 0:
            ctypes.CDLL(None).exit(0)
        assert os.waitpid(child, 0)[1] == 0
    elif step == "wait for children":
        with contextlib.suppress(ChildProcessError):
            sys.exit(f"hora has left the child {os.waitpid(-1, os.WNOHANG)}")
    elif step == "lose rank 1":
        if rank == 1:
            time.sleep(60)
            sys.exit("rank 1 was not stopped")
    elif step == "delay rank 0":
        time.sleep(0.5 * (rank == 0))
    elif "=" in step:
        where, name, value = step.split("=")
        if where in ("all", str(rank)):
            os.environ[name] = value
    else:
        try:
            hvd.init()
        except hvd.HoraError as error:
            os.write(1, f"rank {rank} failed: {error}\n".encode())
            sys.exit(step != "failing init")
        total = hvd.allreduce_(hvd.full(1, rank + 1.0), name="total").tolist()[0]
        os.write(1, f"total {total:g}\n".encode())
        hvd.shutdown()
