"""The division of the rows among the ranks, by their count, their cost and the ranks' speeds."""
