"""The pytest plugins that select tests and restrict their skips."""
