"""Name settings and metrics in words, for the titles of axes and figures."""

_SETTING_NAMES = {
    "optim": "optimizer",
    "lr_schedule": "learning rate schedule",
    "model.num_heads": "attention heads",
    "optim.grad_clip": "gradient clipping threshold",
    "training.batch_tokens": "batch size in tokens",
    "training.total_tokens": "training tokens",
    "training.total_updates": "training steps",
}
_WORDS = {
    "beta1": "β₁",
    "beta2": "β₂",
    "beta3": "β₃",
    "ema": "EMA",
    "eps": "ε",
    "grad": "gradient",
    "kv": "KV",
    "lr": "learning rate",
    "num": "number of",
    "qk": "QK",
    "rope": "RoPE",
    "std": "standard deviation",
    "targets": "tokens",
    "warmup": "warm-up",
}


def name_setting(key: str) -> str:
    """Name a setting or config group, such as `outer learning rate` for `topology.outer.lr`."""
    key = key.removesuffix(".name").removesuffix("._target_")
    if key in _SETTING_NAMES:
        return _SETTING_NAMES[key]
    owner, _, last = key.rpartition(".")
    if owner and last.isdigit():  # an element of a list; Adam's betas are counted from 1
        if owner.endswith(".betas"):
            return spell_out(f"beta{int(last) + 1}")
        return f"{name_setting(owner)}[{last}]"
    _, _, within_group = key.partition(".")
    return spell_out(within_group.removeprefix("groups.") or key)


def spell_out(name: str) -> str:
    """Split an identifier into words, and expand their abbreviations."""
    words = name.replace(".", " ").replace("_", " ").split()
    return " ".join(_WORDS.get(word, word) for word in words)
