"""Collectives in TensorFlow graphs, which ``hora.tensorflow`` and ``hora.keras`` share."""
