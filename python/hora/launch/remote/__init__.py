"""Multi-host jobs: the agent on each host and the launcher's connections to the agents."""
