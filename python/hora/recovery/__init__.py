"""Recovery of third-party trainers from commits in memory, under ``horarun --max-restarts``.

A script adds one import, which has no effect in any other job:

    import hora.recovery.transformers
    import hora.recovery.lightning
    import hora.recovery.pytorch_lightning
"""
