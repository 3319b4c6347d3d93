"""Reports keep paths distinct without revealing their authors."""

import pytest

from llama_c4.results.report.private_paths import hide_paths


@pytest.mark.parametrize(
    ("paths", "expected"),
    [
        (["/a/wiki/cache", "/b/c4/cache", "/b/c4/x"], [".../wiki/cache", ".../c4/cache", ".../x"]),
        (["/home/joe/cache", "/scratch/ann/cache"], ["...1/cache", "...2/cache"]),
        (["/nfs/jane/cache", "/data/jane/c4/cache"], [".../cache", ".../c4/cache"]),
    ],
)
def test_paths_stay_distinct_without_a_home_folder(paths, expected, monkeypatch):
    monkeypatch.setenv("HOME", "/nfs/jane")
    assert hide_paths(paths) == expected
    assert hide_paths(" → ".join(paths)) == " → ".join(expected)
