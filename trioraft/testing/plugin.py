"""The pytest plugin under its public name, for ``-p`` and ``pytest_plugins``.

pytest normally loads `_trioraft_pytest` through an entry point. That entry point has the name of
this module, so the plugin is registered only once, and ``-p no:trioraft.testing.plugin`` disables
it. pytest imports this module only if it does not load the entry point.
"""

from _trioraft_pytest import (
    pytest_addoption,
    pytest_collection_modifyitems,
    pytest_configure,
    pytest_pyfunc_call,
    pytest_runtest_setup,
    raft_cluster,
    raft_server,
)

__all__ = [
    "pytest_addoption",
    "pytest_collection_modifyitems",
    "pytest_configure",
    "pytest_pyfunc_call",
    "pytest_runtest_setup",
    "raft_cluster",
    "raft_server",
]
