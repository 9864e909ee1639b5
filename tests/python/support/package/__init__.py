"""The manual's examples and the installed C++ API."""
