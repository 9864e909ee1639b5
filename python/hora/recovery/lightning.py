"""Importing this module makes ``lightning.pytorch.Trainer`` commit and resume."""

from hora.recovery.activation import activate

if activate(__name__, "lightning.pytorch"):
    from hora.recovery.lightning_trainer import patch_trainer

    patch_trainer("lightning.pytorch")
