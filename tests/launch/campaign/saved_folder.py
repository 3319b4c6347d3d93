"""Give several tests the same campaign or study, which each of them may change."""

import shutil


class SavedFolder:
    """A folder that is built once, and restored at the same path because its configs hold absolute paths."""

    def __init__(self, parent):
        self._workspace = parent / "workspace"
        self._backup = parent / "backup"
        self._result = None

    def restore(self, build):
        """Return the result of `build(folder)`, with the folder as that call left it. Only the first call builds."""
        if self._workspace.exists():
            shutil.rmtree(self._workspace)
        if self._backup.exists():
            shutil.copytree(self._backup, self._workspace, symlinks=True)
        else:
            self._workspace.mkdir()
            self._result = build(self._workspace)
            shutil.copytree(self._workspace, self._backup, symlinks=True)
        return self._result
