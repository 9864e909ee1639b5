"""The pytest plugins that select tests and record their outcomes."""
