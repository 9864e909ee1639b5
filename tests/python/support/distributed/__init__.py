"""Process groups and programs that compare hora with Gloo."""
