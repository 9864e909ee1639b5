"""Runs scripts that were written for Horovod without changes.

    horarun --horovod -np 2 python train.py
    torchrun --nproc-per-node 2 -m hora.horovod train.py      (without horarun)

Both put ``hora/horovod/path`` on PYTHONPATH. The ``horovod`` package in that directory shadows an
installed Horovod and resolves imports through ``alias.MODULES``.
"""
