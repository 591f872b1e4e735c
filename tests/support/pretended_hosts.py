"""Puts the workers of a pool on several hosts, with the variable that users have for this."""

import os
from contextlib import AbstractContextManager
from typing import Any
from unittest.mock import patch


def on_host(hosts: str, rank: int) -> AbstractContextManager[Any]:
    """`hosts` has a letter for each rank, such as "aabb"."""
    return patch.dict(os.environ, RELAXC_HOST=hosts[rank])
