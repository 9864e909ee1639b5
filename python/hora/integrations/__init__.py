"""Integrations with other frameworks. Each module imports the package that it is named after."""
