"""The results of a divided call, and the collective that joins them."""
