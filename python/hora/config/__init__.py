"""Environment variables and the parsers for their values."""
