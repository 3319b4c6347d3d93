"""Save a state that may differ between the ranks, such as that of a custom optimizer or a callback.

If all ranks have the same state, it is saved once. Otherwise rank 0's state has the further entry `other_ranks`, with
one dict per rank:

    state     that rank's state, with an empty tensor in place of each tensor that rank 0 has too
    sources   for each tensor of that state, the index of the equal tensor in rank 0's state, or None
"""

import hashlib
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from llama_c4.optim.custom.state import KIND
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.storage.checkpoint.format import to_plain

OTHER_RANKS = "other_ranks"
State = dict[str, Any]


def add_other_ranks(state: State, ranks: Ranks, compared: State | None = None) -> State:
    """Compare the ranks' states by their digests. If any differ, send rank 0 the tensors that it lacks.

    All ranks must call this, and only rank 0's result is complete.

    Args:
        compared: The state without the numbers that may differ between ranks, if there are any.
    """
    if ranks.size == 1:
        return state
    digests = [_hash_tensor(tensor) for tensor in _list_tensors(state)]
    skeleton = map_tensors(state if compared is None else compared, lambda tensor: None)
    structure = repr(skeleton)  # as text, in which NaN equals NaN
    summary = (hashlib.sha256(structure.encode()).digest(), digests)
    summaries = ranks.gather(summary)
    if all(other == summary for other in summaries):
        return state

    _, rank_zero_digests = summaries[0]
    indices = {digest: index for index, digest in enumerate(rank_zero_digests)}
    sources = [indices.get(digest) for digest in digests]
    remaining = iter(sources)
    own_state = map_tensors(state, lambda tensor: tensor if next(remaining) is None else torch.empty(0))
    entries = ranks.gather_state({"state": own_state, "sources": sources})
    return state | {OTHER_RANKS: entries[1:]}


def select_rank(saved: State, rank: int) -> State:
    """Return one rank's state from rank 0's result of `add_other_ranks`."""
    state = dict(saved)
    entries = state.pop(OTHER_RANKS, None)
    if entries is None or rank == 0:
        return state

    entry = entries[rank - 1]
    shared_tensors = _list_tensors(state)
    sources = iter(entry["sources"])

    def restore(tensor: Tensor) -> Tensor:
        index = next(sources)
        return tensor if index is None else shared_tensors[index]

    return map_tensors(entry["state"], restore)


def map_tensors(state: State, convert: Callable[[Tensor], Any]) -> State:
    """Copy the containers of a state, and convert each tensor."""
    converted: State = to_plain(state, key_path="state", convert=convert)
    return converted


def map_texts(content: Any, convert: Callable[[str], str]) -> Any:
    """Convert each string and key of a state, and each text that `StateCodec` has saved as hex digits."""
    if isinstance(content, dict) and content.get(KIND) == "bytes":
        digits, is_mutable = content["contents"]
        with suppress(ValueError):  # other bytes stay unchanged
            text = bytes.fromhex(digits).decode()
            return content | {"contents": [convert(text).encode().hex(), is_mutable]}
    if isinstance(content, dict):
        return {map_texts(key, convert): map_texts(item, convert) for key, item in content.items()}
    if type(content) in (list, tuple):
        return type(content)(map_texts(item, convert) for item in content)
    return convert(content) if isinstance(content, str) else content


def _list_tensors(state: State) -> list[Tensor]:
    tensors: list[Tensor] = []
    map_tensors(state, tensors.append)
    return tensors


def _hash_tensor(tensor: Tensor) -> bytes:
    """Compute the SHA-256 of a tensor's dtype, shape and values."""
    digest = hashlib.sha256(f"{tensor.dtype} {tensor.shape}".encode())
    values = tensor.detach().cpu().contiguous()
    # A tensor with one element counts as contiguous with any stride, but only stride 1 can be viewed as bytes.
    flat = values.as_strided((values.numel(),), (1,))
    digest.update(flat.view(torch.uint8).numpy().data)
    return digest.digest()
