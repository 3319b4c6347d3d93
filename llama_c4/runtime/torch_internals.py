"""Use torch's private names without depending on them, because any release may rename or remove them."""

import torch

from llama_c4.log import get_logger, log_once

logger = get_logger(__name__)


class SkipIfMissing:
    """Leave the block, with one warning per name, if it reads an attribute that this version of torch lacks.

    The block should return its result. The code after it is the fallback, which uses only public names.
    """

    def __enter__(self) -> None:
        pass

    def __exit__(self, error_type: object, error: BaseException | None, traceback: object) -> bool:
        if isinstance(error, AttributeError) and not torch.compiler.is_compiling():  # Dynamo cannot trace logging
            log_once(
                logger.warning,
                f"torch {torch.__version__} lacks the private name {error.name}, so llama_c4 takes a plain path, which "
                "can be slower and need more memory. Update llama_c4, or install a supported torch; see "
                "docs/troubleshooting.md.",
            )
        return isinstance(error, AttributeError)
