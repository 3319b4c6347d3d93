"""A config of a small Markov cache, and a script that prepares a corpus in a child process."""

from pathlib import Path

from llama_c4.config.schema import MarkovConfig

SCRIPT = """
import json, sys
from llama_c4.config.schema import C4FilesConfig
from llama_c4.data.preparation.prepare import exit_on_sigterm, prepare
data = C4FilesConfig(**json.loads(sys.argv[1]))
print("started", flush=True)
with exit_on_sigterm(owns_process=True):
    prepare(data, vocab_size=320, context_length=8, train_tokens_needed=None, progress=False)
"""


def markov(tmp_path: Path, train_tokens: int = 2500) -> MarkovConfig:
    return MarkovConfig(
        name="markov",
        cache_dir=str(tmp_path / "markov"),
        loader="v2",
        shuffle_group_size=2,
        buffer_size_mib=None,
        prefetch=False,
        fixed_tokens=None,
        passes=1,
        shuffle_blocks=True,
        shard_tokens=1000,
        prepare_processes=None,
        successors=4,
        chain_seed=5,
        train_tokens=train_tokens,
        validation_tokens=700,
    )
