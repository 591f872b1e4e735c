"""The environment variables by which `relaxc run` reaches the processes of its command."""

from __future__ import annotations

SPEC = "RELAXC_SPEC"
"""The spec of each `relaxc.DistributedDataParallel` that is given none. `relaxc run` sets it to a plan's folder."""

ATTACH = "RELAXC_RUN_ATTACH"
"""Keyword arguments of `Plan.attach` as JSON. The arguments that a script gives to the wrapper take precedence."""

MARKER = "RELAXC_RUN_MARKER"
"""A file that exists until a process of the command has wrapped a model with this spec."""
