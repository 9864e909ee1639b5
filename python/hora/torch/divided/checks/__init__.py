"""The checks of a divided call's arguments, layers and models."""
