"""``ShardedUpdate``, and the memory that the ranks of a host share for it."""
