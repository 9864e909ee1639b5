"""The values of a ``TorchState``: how each kind is saved, loaded and sent to other ranks."""
