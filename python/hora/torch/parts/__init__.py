"""A rank's part of a batch, and the results of the whole batch. The code knows no loader."""
