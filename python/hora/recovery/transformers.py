"""Importing this module makes Hugging Face's ``Trainer`` and its subclasses commit and resume."""

from hora.recovery.activation import activate

if activate(__name__, "transformers"):
    from hora.recovery.transformers_trainer import patch_trainer

    patch_trainer()
