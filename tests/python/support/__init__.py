"""Modules that the tests import, grouped by subject. Importers have tests/python on their path."""
