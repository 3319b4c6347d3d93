"""The calls that job folders store."""

from __future__ import annotations

import pkgutil
from dataclasses import asdict
from pathlib import Path
from unittest.mock import Mock

import pytest

from llama_c4.analysis import jobs
from llama_c4.analysis.settings import parse_analysis_config
from llama_c4.config.errors import CheckpointError


@pytest.mark.parametrize(
    ("name", "part"), [("state_result", {}), ("measure_part", {"study": "curvature", "part": "noise"})]
)
def test_released_calls_accept_their_stored_arguments(
    name: str, part: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jobs, "open_analysis", open_analysis := Mock(side_effect=CheckpointError("missing")))
    settings = parse_analysis_config([])
    with pytest.raises(CheckpointError):
        pkgutil.resolve_name(f"llama_c4.analysis.shares:{name}")(
            state="final.pt", settings=asdict(settings), overrides=[], worker=1, **part
        )
    open_analysis.assert_called_once_with(Path("final.pt"), settings, [], 1, trust_code=False)
