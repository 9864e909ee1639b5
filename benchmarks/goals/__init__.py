"""The benchmark harness and its goals. Start reading at __main__.py."""
