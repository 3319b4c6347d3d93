"""Put the inputs of an export where its config expects them."""

from pathlib import Path

from llama_c4.config.private_data import remove_private_data


def link_cache(cache: Path | str) -> None:
    """Link an absolute `data.cache_dir` below the working directory, under its name in exports."""
    link = Path(remove_private_data(str(cache), key="data.cache_dir"))
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(cache)
