"""The gradients that cross the boundary of a divided call, and its backward passes."""
