"""Escape plain text for pdfLaTeX without packages. Greek letters and mathematical signs become formulas."""

import re
import unicodedata
from itertools import groupby

from llama_c4.config.formatting import escape_control_characters

_TEXT_ESCAPES = str.maketrans(
    {character: f"\\{character}" for character in "&%$#_{}"}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    | {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}", "`": r"\textasciigrave{}"}
    # At the start of a row, [ and * would be read as arguments of the preceding \\.
    | {"[": "{[}", "]": "{]}", "*": "{*}"}
)
_COMMANDS = (
    "α alpha β beta γ gamma δ delta ε varepsilon ζ zeta η eta θ theta ι iota κ kappa λ lambda μ mu ν nu ξ xi π pi "
    "ρ rho σ sigma τ tau υ upsilon φ varphi χ chi ψ psi ω omega ϵ epsilon ϑ vartheta ϖ varpi ϱ varrho ς varsigma ϕ phi "
    "Γ Gamma Δ Delta Θ Theta Λ Lambda Ξ Xi Π Pi Σ Sigma Υ Upsilon Φ Phi Ψ Psi Ω Omega ∆ Delta "
    "± pm ∓ mp × times ÷ div · cdot ⋅ cdot ∘ circ ⊙ odot ⊗ otimes ⊕ oplus √ surd ∞ infty ∂ partial ∇ nabla ℓ ell "
    "≤ leq ≥ geq ≠ neq ≈ approx ∼ sim ≃ simeq ≡ equiv ∝ propto ≪ ll ≫ gg ∈ in ⊥ perp ⊤ top ‖ Vert ⟨ langle ⟩ rangle "
    "∑ sum ∏ prod → rightarrow ← leftarrow ↔ leftrightarrow ↑ uparrow ↓ downarrow ⇒ Rightarrow † dagger ⋆ star"
)
"""Each character, followed by the name of its command."""
_SYMBOLS = (
    {character: f"\\{name}" for character, name in re.findall(r"(\S) (\w+) ?", _COMMANDS)}
    # LaTeX has no commands for the Greek letters that look like Latin letters.
    | {greek: rf"\mathrm{{{latin}}}" for greek, latin in zip("ΑΒΕΖΗΙΚΜΝΟΡΤΧ", "ABEZHIKMNOPTX", strict=True)}
    | {"ο": "{o}", "−": "-", "′": r"{}^{\prime}"}
)
_ACCENTS = {"\u0301": "acute", "\u0302": "hat", "\u0303": "tilde", "\u0304": "bar", "\u0307": "dot", "\u0308": "ddot"}
_SCRIPTS = {"<sub>": "_", "<super>": "^"}
"""The tags of Unicode's decompositions, and their operators."""


def escape_latex(text: str) -> str:
    """Escape text, as in `β₁ 5%` → `$\\beta_{1}$ 5\\%`. Characters without a translation stay as they are."""
    parts = []
    for is_math, characters in groupby(escape_control_characters(text), key=_is_math):
        run = "".join(characters)
        parts.append(f"${_format_formula(run)}$" if is_math else run.translate(_TEXT_ESCAPES))
    return re.sub("-(?=-)", "-{}", "".join(parts))  # two hyphens would become a dash


def _is_math(character: str) -> bool:
    return bool(_find_script(character) or _find_symbol(character))


def _find_script(character: str) -> str:
    """Return `_` for a subscript, `^` for a superscript, and otherwise an empty string."""
    tag, _, _ = unicodedata.decomposition(character).partition(" ")
    return _SCRIPTS.get(tag, "")


def _find_symbol(character: str) -> str:
    """Translate a symbol, or a variant such as the micro sign, a bold α or ά. Empty if it is unknown."""
    if character in _SYMBOLS:
        return _SYMBOLS[character]
    base, *accents = list(unicodedata.normalize("NFKD", character))
    if base not in _SYMBOLS or not set(accents) <= set(_ACCENTS):
        return ""
    symbol = _SYMBOLS[base]
    for accent in accents:
        symbol = rf"\{_ACCENTS[accent]}{{{symbol}}}"
    return symbol


def _format_formula(characters: str) -> str:
    formula = ""
    for operator, group in groupby(characters, key=_find_script):
        if not operator:
            formula += "".join(map(_find_symbol, group))
            continue
        plain = unicodedata.normalize("NFKD", "".join(group))
        content = " ".join(_find_symbol(character) or character for character in plain)
        if formula.endswith("}"):  # LaTeX rejects a second script of the same kind
            formula += "{}"
        formula += f"{operator}{{{content}}}"
    return formula
