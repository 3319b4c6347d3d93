"""The `model` section: the Llama, the speedrun architecture and custom models."""

from typing import Annotated, Literal

from pydantic import Field

from llama_c4.config.schema.base import CustomClass, PositiveInt, frozen, no_entries, observation, recipe, section

MAX_VOCAB_SIZE = 2**20


@frozen
class RopeScalingConfig:
    """A reduction of the RoPE frequencies, which extends the context of a pretrained model."""

    type: Literal["linear", "llama3"] = recipe()
    """Scaling rule. linear divides all frequencies by factor (position interpolation). llama3 divides the low
    frequencies, keeps the high frequencies and interpolates between them."""
    factor: float = recipe(ge=1)
    """Divisor of the scaled frequencies."""
    low_freq_factor: float | None = recipe(gt=0, default=None)
    """For llama3: frequencies with fewer rotations than this in original_context_length are fully scaled."""
    high_freq_factor: float | None = recipe(gt=0, default=None)
    """For llama3: frequencies with more rotations than this in original_context_length are unchanged."""
    original_context_length: int | None = recipe(gt=0, default=None)
    """For llama3: the context length before the extension, in tokens."""


@frozen
class LlamaConfig:
    """A Llama-style decoder-only transformer with RMSNorm, RoPE and SwiGLU."""

    name: Literal["llama"] = recipe()
    """Model architecture. Select it with model=CHOICE."""
    vocab_size: int = recipe(gt=1, le=MAX_VOCAB_SIZE)
    """Vocabulary size (V): the rows of the embedding. It may exceed the size of the tokenizer."""
    context_length: int = recipe(gt=0, tags={"same_tensors"})
    """Sequence length (T): the number of predicted tokens per sequence."""
    num_layers: int = recipe(gt=0)
    """Number of transformer layers (L)."""
    hidden_size: int = recipe(gt=0)
    """Width of the residual stream (C)."""
    num_heads: int = recipe(gt=0)
    """Number of attention (query) heads (H). Unless head_dim is set, hidden_size / num_heads must be an even integer.
    """
    intermediate_size: int = recipe(gt=0)
    """Hidden width of the SwiGLU MLP (F)."""
    rope_theta: float = recipe(gt=0, tags={"same_tensors"})
    """Base frequency of the rotary position embedding (RoPE)."""
    norm_eps: float = recipe(gt=0, tags={"same_tensors"})
    """Epsilon added to the mean square in RMSNorm."""
    init_std: float = recipe(gt=0, tags={"initial_weights"})
    """Standard deviation of the initial weights; see also scale_residual_init."""
    document_end: int | None = recipe(ge=0, before=None, tags={"same_tensors"})
    """Document masking: id of the token that ends a document (the cache's EOS token). Attention does not cross this
    token. null allows attention across documents."""
    segment_cap: int | None = recipe(gt=0, before=None, tags={"same_tensors"})
    """Maximum length of an attention segment, in tokens. The attention mask splits longer documents; the data is
    unchanged. null sets no limit."""
    window_blocks: tuple[PositiveInt, ...] | None = recipe(min_length=1, before=None, tags={"same_tensors"})
    """Sliding-window attention: the window of each layer, in units of 128 tokens. The list repeats if there are more
    layers than entries. null uses full causal attention."""
    num_kv_heads: int | None = recipe(gt=0, before=None, default=None)
    """Grouped-query attention (GQA): number of key and value heads, a divisor of num_heads. null uses num_heads."""
    head_dim: int | None = recipe(gt=0, multiple_of=2, before=None, default=None)
    """Size of an attention head (K). null uses hidden_size / num_heads."""
    tie_embeddings: bool = recipe(before=True, default=True)
    """Use the embedding matrix as the output head. false adds a separate matrix, lm_head."""
    qk_norm: bool = recipe(before=False, default=False)
    """QK-norm: apply RMSNorm to each query and key head before RoPE, as in Qwen3."""
    rope_scaling: RopeScalingConfig | None = recipe(before=None, default=None, tags={"same_tensors"})
    """RoPE scaling. null uses the frequencies of rope_theta unchanged."""
    scale_residual_init: bool = recipe(before=True, default=True, tags={"initial_weights"})
    """Initialize the residual projections with init_std / sqrt(2 num_layers). false uses init_std for all matrices."""
    embedding_init_std: float | None = recipe(gt=0, before=None, default=None, tags={"initial_weights"})
    """Standard deviation of the initial embedding. null uses init_std."""
    head_init_std: float | None = recipe(ge=0, before=None, default=None, tags={"initial_weights"})
    """Standard deviation of the initial output head, which needs tie_embeddings=false. 0 starts with uniform
    predictions. null uses init_std."""
    parametrization: Literal["standard", "mup", "completep"] = recipe(
        before="standard", default="standard", tags={"initial_weights"}
    )
    """Scaling of the initial weights, learning rates, weight decay and Adam's eps, whose settings then describe a base
    model. mup (muP) scales with the width, at a fixed head size. completep (CompleteP) also scales with the depth."""
    base_width: int | None = recipe(gt=0, before=None, default=None, tags={"initial_weights"})
    """For mup and completep: the hidden_size of the base model, on which the hyperparameters were tuned."""
    base_depth: int | None = recipe(gt=0, before=None, default=None, tags={"initial_weights"})
    """For completep: the num_layers of the base model. It also replaces num_layers in scale_residual_init."""

    document_begin = None

    @property
    def document_token(self) -> int | None:
        """The id of the token that separates documents in the attention mask, or None without document masking."""
        return self.document_end

    @property
    def max_sequence_length(self) -> int | None:
        """The longest sequence that the model can process, or None if it has no known limit."""
        return self.context_length

    @property
    def option_tags(self) -> list[str]:
        """Abbreviations of the options that change the model's size or scaling, for the run's name."""
        tags = []
        if self.num_kv_heads:
            tags.append(f"kv{self.num_kv_heads}")
        if self.head_dim:
            tags.append(f"hd{self.head_dim}")
        if not self.tie_embeddings:
            tags.append("untied")
        if self.qk_norm:
            tags.append("qknorm")
        if self.parametrization != "standard":
            tags.append(self.parametrization)
        return tags


@frozen
class WindowConfig:
    """Sliding-window attention settings shared by a group of layers."""

    positions: int = recipe(gt=0)
    """Size of the sliding attention window, in tokens."""
    scale: float = recipe(gt=0)
    """Attention scale: the factor on the dot products of normalized queries and keys, at the first window size."""
    grown_from: tuple[PositiveInt, ...] = recipe()
    """Earlier window sizes in tokens, as if the window had grown during training. Each growth lowers the RoPE
    frequencies and raises the attention scale. Empty if the window never grew.
    """


@frozen
class SpeedrunConfig:
    """The architecture of modded-nanogpt speedrun record 360, without its n-gram table."""

    name: Literal["speedrun"] = recipe()
    """Model architecture. Select it with model=CHOICE."""
    vocab_size: int = recipe(gt=1, le=MAX_VOCAB_SIZE)
    """Vocabulary size (V): the rows of the embedding. It may exceed the size of the tokenizer."""
    context_length: int = recipe(gt=0, tags={"same_tensors"})
    """Sequence length (T): the number of predicted tokens per training sequence, with sequence packing.
    segment_cap applies only to sequences up to this length."""
    num_layers: Literal[11] = recipe()
    """Number of transformer layers, fixed by the architecture."""
    num_heads: Literal[6] = recipe()
    """Number of attention heads, fixed by the architecture."""
    hidden_size: int = recipe(gt=0, multiple_of=48)
    """Width of the residual stream (C)."""
    intermediate_size: int = recipe(gt=0)
    """Hidden width of the MLPs (F)."""
    gate_size: int = recipe(gt=0)
    """Hidden width of the small networks that compute gates and mixing coefficients."""
    short_window: WindowConfig = section(tags={"same_tensors"})
    long_window: WindowConfig = section(tags={"same_tensors"})
    document_begin: int = recipe(ge=0, tags={"same_tensors"})
    """Document masking: id of the token that begins a document. Attention does not cross this token."""
    segment_cap: int | None = recipe(gt=0, tags={"same_tensors"})
    """Maximum length of an attention segment, in tokens. Ignored for sequences longer than context_length. null sets no
    limit.
    """

    document_end = max_sequence_length = None
    option_tags = ()

    @property
    def document_token(self) -> int:
        return self.document_begin


@frozen
class CustomModelConfig(CustomClass):
    """Any `torch.nn.Module` that maps token ids [B, T] to logits [B, T, V]."""

    name: Literal["custom"] = recipe()
    """Model architecture. Select it with model=CHOICE."""
    vocab_size: int = recipe(gt=1, le=MAX_VOCAB_SIZE)
    """Vocabulary size (V): the number of logits. It may exceed the size of the tokenizer."""
    context_length: int = recipe(gt=0, tags={"same_tensors"})
    """Sequence length (T): the number of predicted tokens per sequence."""
    num_parameters: int | None = observation(gt=0, default=None, tags={"not_inherited", "derived"})
    """Number of unique parameters. It is counted when the config is composed, and cannot be set."""
    num_embedding_parameters: int | None = observation(ge=0, default=None, tags={"not_inherited", "derived"})
    """Number of parameters in nn.Embedding modules. It is counted when the config is composed, and cannot be set."""
    param_roles: Annotated[dict[str, str | tuple[str, ...]], recipe(before={})] = no_entries()
    """Role → globs of the parameters that get it instead of their detected role, as in model.param_roles.embedding=W_E.
    transposed_matrix assigns the role matrix to weights that are stored as [..., inputs, outputs]."""
    param_roles_version: Literal[1, 2] = observation(before=1, default=2)
    """Rules that detect the roles. 1, the rules before 0.9, treats stacked matrices as scalars and recognizes tables by
    their size. A run and its branches keep the version that it started with. It is not part of the identity."""

    document_begin = document_end = document_token = segment_cap = max_sequence_length = None


@frozen
class LlamaSubclassConfig(LlamaConfig, CustomModelConfig):  # type: ignore[misc]
    """A user's subclass of `Llama`, which receives these settings as its argument `config`."""

    name: Literal["llama_subclass"] = recipe()  # type: ignore[assignment]
    """Model architecture. Select it with model=CHOICE."""


ModelConfig = Annotated[
    LlamaConfig | SpeedrunConfig | CustomModelConfig | LlamaSubclassConfig, Field(discriminator="name")
]
