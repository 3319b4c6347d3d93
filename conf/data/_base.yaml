# Settings shared by all sources. The loader group adds the settings for reading the cache.
cache_dir: outputs/caches/${data.name}
fixed_tokens: null
passes: 1
shuffle_blocks: true
shard_tokens: 33554432
prepare_processes: null
