"""The hash of the package's source follows every edit, although it is cached."""

import hashlib
import os
import subprocess
from unittest.mock import Mock

import pytest

from llama_c4.runtime import code_version


def test_source_hash_follows_edited_added_and_removed_modules(tmp_path, monkeypatch):
    monkeypatch.setattr(code_version, "PACKAGE_DIR", tmp_path)
    monkeypatch.setattr(code_version, "conf_dir", lambda: tmp_path)

    def assert_hashes(content):
        assert code_version.compute_source_sha256() == hashlib.sha256(content).hexdigest()

    module = tmp_path / "a.py"
    module.write_text("x")
    (tmp_path / "conf.py").write_text("not hashed")
    assert_hashes(b"llama_c4/a.py\x001\x00x")

    changed_ns = module.stat().st_ctime_ns
    while module.stat().st_ctime_ns == changed_ns:  # until the file system's clock ticks
        module.write_text("y")
    assert_hashes(b"llama_c4/a.py\x001\x00y")

    (tmp_path / "config").mkdir()
    module.rename(tmp_path / "config/b.py")
    assert_hashes(b"llama_c4/config/b.py\x001\x00y")


def test_an_inaccessible_module_is_not_left_out_of_the_hash(monkeypatch):
    entry = Mock(is_dir=Mock(return_value=False), stat=Mock(side_effect=PermissionError))  # root ignores file modes
    entry.name = "a.py"
    monkeypatch.setattr(code_version, "os", Mock(scandir=lambda folder: [entry]))
    with pytest.raises(PermissionError):
        code_version.compute_source_sha256()


def test_git_status_does_not_write_the_index(tmp_path):
    (tmp_path / "a.py").write_text("")
    for arguments in (["init", "-q"], ["add", "."], ["commit", "-q", "-m", "one"]):
        settings = ["-c", "user.name=n", "-c", "user.email=e@example.org", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", "-C", tmp_path, *settings, *arguments], check=True)
    os.utime(tmp_path / "a.py", (1, 1))  # a status that takes the lock stores the new time
    index = (tmp_path / ".git/index").read_bytes()
    assert code_version.read_git_state(tmp_path)["dirty"] is False
    assert (tmp_path / ".git/index").read_bytes() == index
