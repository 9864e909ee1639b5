"""The arguments of a divided call, and the masks among them."""
