"""The classes of the C++ runtime, as attributes of this module. native.pyi has their types.

The first use of an attribute loads the runtime, unless `load_runtime` has already loaded it.
"""

from relaxc.build.runtime_library import load_runtime


def __getattr__(name: str) -> object:
    if name.startswith("_"):  # tools that inspect modules must not start a build
        raise AttributeError(name)
    return getattr(load_runtime(), name)
