"""Jobs that are slow or stuck for a known reason."""
