"""Open the token cache on which a model is evaluated: its training cache, or any cache with the same token ids."""

from pathlib import Path

from llama_c4.config.errors import CheckpointError, DataError
from llama_c4.config.overrides.aliases import read_override_key
from llama_c4.config.schema import RunConfig, TextConfig
from llama_c4.config.stored import parse_config, to_yaml
from llama_c4.config.validation.exclusive_keys import is_on_hub
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import check_same_ids
from llama_c4.data.preparation.cache_tokenizer import compare_tokenizer
from llama_c4.log import get_logger
from llama_c4.run.build import open_trained_cache
from llama_c4.run.loading.inference import LoadedRun
from llama_c4.run.loading.model_tokenizer import find_tokenizer, open_cache_for_named_tokenizer, read_tokenizer_record
from llama_c4.storage.checkpoint.paths import TOKENIZER_FILE

logger = get_logger(__name__)


def split_cache_overrides(overrides: list[str]) -> tuple[list[str], list[str]]:
    """Separate the overrides of `data.cache_dir` from the others, with which the run is opened."""
    cache_overrides = [text for text in overrides if read_override_key(text) == "data.cache_dir"]
    return cache_overrides, [text for text in overrides if text not in cache_overrides]


def open_evaluation_cache(run: LoadedRun, cache_overrides: list[str]) -> tuple[TokenCache, bool]:
    """Open the cache that the overrides select, and check that the model can read it.

    Args:
        run: The model, opened without `cache_overrides`, so that its config still locates its own tokenizer.
        cache_overrides: Overrides of `data.cache_dir`; empty for the training cache.
    Returns:
        The cache, and whether it is known to be the training cache, possibly moved or extended.
    Raises:
        DataError: The cache is missing or corrupt, or its token ids differ from the model's.
        CheckpointError: The model can be evaluated only on its training cache, and this is another cache.
    """
    if not cache_overrides:
        return run.cache, True
    config = parse_config(to_yaml(run.config), cache_overrides, source=run.path)
    identity = run.weights.cache_identity
    folder = run.weights.tokenizer_folder
    if not run.is_foreign and not run.weights.has_recipe:
        return open_cache_for_named_tokenizer(config, run.path), False
    if not run.is_foreign:
        try:
            cache = open_trained_cache(config, identity, checkpoint=run.path)
        except CheckpointError, DataError:
            if config.data.is_synthetic:  # the ids of another chain mean something else
                raise
        else:
            # An export records no cache identity, and equal settings can train different tokenizers on other text.
            if not identity and cache.manifest["tokenizer"] and (folder / TOKENIZER_FILE).is_file():
                _check_ids(run, cache, config)
            return cache, bool(identity)
    cache = TokenCache.open(Path(config.data.cache_dir))
    _check_ids(run, cache, config)
    return cache, False


def _check_ids(run: LoadedRun, cache: TokenCache, config: RunConfig) -> None:
    """Check that the model can read `cache`, which is the `data.cache_dir` of `config`."""
    data = run.config.data
    vocab_size = run.config.model.vocab_size
    setting = f"data.cache_dir={cache.path}"
    model = run.pretrained.name if run.pretrained and run.pretrained.repository else run.weights.tokenizer_folder

    is_token_files = data.is_pretokenized and cache.manifest["source"]["kind"] == data.name
    if is_token_files and cache.eos_id == data.document_token and cache.vocab_size <= vocab_size:
        logger.warning(f"{setting}: token files have no tokenizer; assuming that it is the tokenizer of {model}")
        return

    fingerprint = read_tokenizer_record(run.weights).get("fingerprint")
    has_same_file = fingerprint is not None and fingerprint == (cache.manifest["tokenizer"] or {}).get("fingerprint")
    try:
        tokenizer = find_tokenizer(config, run.weights) if has_same_file else run.tokenizer
    except (CheckpointError, DataError) as error:
        if run.is_foreign or not isinstance(data, TextConfig):
            raise
        if is_on_hub(data.tokenizer) and not compare_tokenizer(cache.manifest, data, fetch=False):
            return  # the same commit of the same repository
        raise DataError(
            f"{setting}: this is not the training cache of {model}, and the tokenizers cannot be compared, because "
            f"{data.cache_dir} no longer holds the training cache. Restore or link it there."
        ) from error

    check_same_ids(cache, tokenizer, vocab_size=vocab_size, model=model)
    if not run.is_foreign and cache.eos_id != tokenizer.eos_id:
        raise DataError(
            f"{setting}: documents end with token {cache.eos_id}, but {model} was trained with token "
            f"{tokenizer.eos_id}. Prepare another data.cache_dir with 'data.eos_token={tokenizer.eos_token}'."
        )
