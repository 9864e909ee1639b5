"""Jobs that recover from planned failures."""
