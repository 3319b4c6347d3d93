"""Put the inputs of an export where its config expects them, and search an export for secrets."""

import gzip
from pathlib import Path

from llama_c4.config.private_data import remove_private_data


def link_cache(cache: Path | str) -> None:
    """Link an absolute `data.cache_dir` below the working directory, under its name in exports."""
    link = Path(remove_private_data(str(cache), key="data.cache_dir"))
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(cache)


def list_leaks(folder: Path | str, *secrets: str) -> list[str]:
    """List `FILE: SECRET` for each secret in a file's name or bytes, also compressed or as hex digits."""
    files = [path for path in Path(folder).rglob("*") if path.is_file()]
    assert files
    leaks = []
    for file in files:
        name = file.relative_to(folder)
        content = gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()
        searched = bytes(name) + content
        for secret in secrets:
            if secret.encode() in searched or secret.encode().hex().encode() in searched:
                leaks.append(f"{name}: {secret}")
    return leaks
