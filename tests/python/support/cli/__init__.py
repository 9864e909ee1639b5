"""Scripts for the tests of the ``hora`` commands."""
