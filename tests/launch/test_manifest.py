"""The submission log of a job folder."""

import pytest

from llama_c4.config.errors import CheckpointError
from llama_c4.launch.job_arrays import JobArray
from llama_c4.launch.manifest import JOB_MANIFEST_FILE, begin_submission, read_manifest
from llama_c4.launch.settings.schema import load_resources


def test_a_line_with_an_unknown_key_is_corrupt(tmp_path):
    array = JobArray(name="sweep", num_jobs=2, call="module:function", resources=load_resources({}))
    submission = begin_submission(tmp_path, array, [1], launcher="slurm", source_hash="0", slurm_cluster="gpu")
    assert read_manifest(tmp_path) == [submission]
    path = tmp_path / JOB_MANIFEST_FILE
    path.write_text(path.read_text().replace("slurm_cluster", "slurm_clustre"))
    with pytest.raises(CheckpointError, match="slurm_clustre"):
        read_manifest(tmp_path)
