"""Names from earlier releases, kept so that old programs and pickles still load."""
