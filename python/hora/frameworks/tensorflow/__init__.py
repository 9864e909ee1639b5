"""Collectives in TensorFlow graphs, which ``hora.tensorflow`` and ``hora.keras`` share."""

from hora._internal.framework_support import require

require("tensorflow")
