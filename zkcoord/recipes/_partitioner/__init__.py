"""The parts of `Partitioner`: `election` elects one shard's leader, and `offers` chooses who helps failing shards."""
