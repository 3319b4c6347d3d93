"""Skip work of libraries and the disk that changes no result, in the test processes and their fork servers.

No function of llama_c4 is replaced. Commands that start in a fresh interpreter take none of these shortcuts.
"""

import copy
import os
import pickle
from collections import defaultdict
from functools import cache

import hydra
import omegaconf.base
from hydra.core.plugins import Plugins


def take_shortcuts():
    """Apply all shortcuts to this process and its forks."""
    os.fsync = _check_descriptor
    # Config files contain the same few interpolations, which OmegaConf parses again for every config.
    omegaconf.base.parse = cache(omegaconf.base.parse)
    if hydra.__version__.startswith("1.3.") and omegaconf.__version__.startswith("2.3."):  # these use private names
        omegaconf.base.Metadata.__deepcopy__ = _copy_metadata
        _skip_unused_interpolation_maps()
        _read_hydras_files_once()


def _check_descriptor(descriptor):
    """Replace fsync, which matters only after a power failure. `tests.disk_faults` emulates those."""
    os.fstat(descriptor)


def _copy_metadata(metadata, memo):
    """Copy the metadata of a config node, of which only two fields are mutable."""
    result = object.__new__(type(metadata))
    vars(result).update(vars(metadata))
    result.flags = copy.copy(metadata.flags)
    if metadata.resolver_cache:
        result.resolver_cache = copy.deepcopy(metadata.resolver_cache, memo)
    else:
        result.resolver_cache = defaultdict(dict)
    return result


def _skip_unused_interpolation_maps():
    """Hydra builds a config of all choices for each defaults list, but reads it only to resolve an interpolation."""
    from hydra._internal import defaults_list

    create_map = defaults_list._create_interpolation_map

    def create_map_if_used(overrides, defaults, self_added):
        return create_map(overrides, defaults, self_added) if "${" in repr(defaults) else None

    defaults_list._create_interpolation_map = create_map_if_used


def _read_hydras_files_once():
    """Hydra parses its own YAML files, such as the help texts, again for every merge."""
    from hydra._internal.sources_registry import SourcesRegistry

    Plugins.instance()  # registers the sources
    package_source = SourcesRegistry.instance().resolve("pkg")
    load_config = package_source.load_config
    pickled_files = {}

    def load_cached_config(source, config_path):
        if source.path != "hydra.conf":
            return load_config(source, config_path)
        if config_path not in pickled_files:
            pickled_files[config_path] = pickle.dumps(load_config(source, config_path))
        return pickle.loads(pickled_files[config_path])

    package_source.load_config = load_cached_config
