"""Start the emulation in every interpreter with this folder on its path, as soon as it has imported torch.

Processes that a run spawns are thus emulated too, and those that need no torch still start quickly.
"""

import importlib.util
import sys


class TorchImportHook:
    def find_spec(self, name, path, target=None):
        if name != "torch":
            return None
        sys.meta_path.remove(self)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            sys.meta_path.insert(0, self)  # the caller may only be checking that torch is installed
        import_torch = spec.loader.exec_module

        def import_and_emulate(module):
            import_torch(module)
            from tests.emulated_gpu.operators import start_computing

            start_computing()

        spec.loader.exec_module = import_and_emulate
        return spec


sys.meta_path.insert(0, TorchImportHook())
