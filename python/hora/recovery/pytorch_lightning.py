"""Importing this module makes ``pytorch_lightning.Trainer`` commit and resume."""

from hora.recovery.activation import activate

if activate(__name__, "pytorch_lightning"):
    from hora.recovery.lightning_trainer import patch_trainer

    patch_trainer("pytorch_lightning")
