"""Locks exclude other nodes and earlier versions, on file systems with different kinds of locks."""

import errno
import fcntl
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from llama_c4.config.errors import CheckpointError
from llama_c4.runtime import folder_lock
from llama_c4.runtime.atomic_io import append_json_line
from llama_c4.runtime.file_lock import lock_file
from llama_c4.runtime.folder_lock import LOCK_FILE, FolderLock, is_locked, try_lock
from llama_c4.storage.checkpoint.run_folder import RunFolder
from tests.file_systems import use_node_local_flock
from tests.linux import needs_linux


@pytest.fixture(autouse=True)
def no_timeout(monkeypatch):
    monkeypatch.setattr(folder_lock, "_TIMEOUT_SECONDS", -1.0)


def fail_with(number):
    def fail(*arguments):
        raise OSError(number, os.strerror(number))

    return fail


def test_a_run_cannot_be_claimed_on_two_nodes(tmp_path, monkeypatch):
    use_node_local_flock(monkeypatch)
    run = RunFolder.claim(tmp_path / "run", config_yaml="a: 1")
    with pytest.raises(folder_lock.FolderBusyError):
        RunFolder.claim(tmp_path / "run", config_yaml="a: 1")
    assert is_locked(tmp_path / "run" / LOCK_FILE)
    run.release()
    assert is_locked(tmp_path / "run" / LOCK_FILE) is False


def test_appending_waits_for_a_writer_on_another_node(tmp_path, monkeypatch):
    use_node_local_flock(monkeypatch)
    path = tmp_path / "lines.jsonl"
    with ThreadPoolExecutor(1) as pool:
        with path.open("ab", buffering=0) as other:
            lock_file(other.fileno())
            other.write(b'{"n": ')
            appending = pool.submit(append_json_line, path, {"n": 2})
            with pytest.raises(TimeoutError):
                appending.result(timeout=0.05)
            other.write(b"1}\n")
        appending.result()
    assert path.read_text() == '{"n": 1}\n{"n": 2}\n'


def test_a_process_that_knows_only_flock_excludes_and_is_excluded(tmp_path):
    with (tmp_path / LOCK_FILE).open("wb") as earlier_version:
        with FolderLock(tmp_path), pytest.raises(BlockingIOError):
            fcntl.flock(earlier_version, fcntl.LOCK_EX | fcntl.LOCK_NB)
        fcntl.flock(earlier_version, fcntl.LOCK_EX | fcntl.LOCK_NB)
        assert is_locked(tmp_path / LOCK_FILE)
        assert try_lock(tmp_path) is None


@needs_linux
def test_a_process_does_not_exclude_itself_where_flock_is_a_byte_range_lock(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", fcntl.lockf)  # as on NFS, it then conflicts with an OFD lock
    with (tmp_path / LOCK_FILE).open("wb") as first, (tmp_path / LOCK_FILE).open("wb") as second:
        lock_file(first.fileno())
        with pytest.raises(BlockingIOError):
            fcntl.flock(second, fcntl.LOCK_EX | fcntl.LOCK_NB)
        assert is_locked(tmp_path / LOCK_FILE)


@needs_linux
def test_a_conflict_may_be_reported_as_a_missing_permission(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "fcntl", fail_with(errno.EACCES))
    assert try_lock(tmp_path) is None


def test_flock_suffices_on_a_kernel_without_ofd_locks(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "fcntl", fail_with(errno.EINVAL))
    with FolderLock(tmp_path):
        assert try_lock(tmp_path) is None


def test_error_524_means_that_the_file_system_has_no_locks(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", fail_with(524))
    with pytest.raises(CheckpointError, match=r"run\.output_dir"):
        FolderLock(tmp_path)
