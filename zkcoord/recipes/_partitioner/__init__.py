"""The parts of a partitioner: `offers` has the rule for failing shards, and `election` runs for one shard."""
