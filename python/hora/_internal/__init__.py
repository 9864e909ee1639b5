"""Small internal modules that depend on nothing else in hora."""
