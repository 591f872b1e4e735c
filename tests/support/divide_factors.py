"""Compares the gradients of a script under `--shards` with those that plain FSDP2 computes on the script's own mesh."""

from functools import cache
from typing import Any

import pytest
import torch
from folders import FSDP_SCRIPTS
from launches import launch

TOLERANCES = {"float32": 1e-5, "bfloat16": 0.03, "float16": 0.004}
ALL_ROWS = ("0,1,2,4,6", ",".join(TOLERANCES))
"""The factors and the dtypes."""


@cache
def _table(options: str | None, *arguments: str) -> dict[str, Any]:
    return launch(options, "torch.distributed.fsdp", FSDP_SCRIPTS / "factors.py", arguments)


def _has_one_replica(shards: str, mesh: str) -> bool:
    return shards == ("2" if mesh == "experts" else "4")


def _is_refused(shards: str, mesh: str, factor: int, dtype: str) -> bool:
    if mesh == "experts" and shards == "4":
        return True
    if _has_one_replica(shards, mesh):
        return False
    has_one_shard = shards == "1" or mesh == "experts"
    divides_twice = has_one_shard and dtype == "float16" and torch.__version__ < "2.16"
    return factor > 1 and divides_twice


def check_gradients(device: str, shards: str, spec: str = "", rows: tuple[str, str] = ALL_ROWS) -> None:
    """Check each row of factors.py. The plain run forces sums, since Gloo has no other way to apply a factor."""
    plain = _table(None, device, *rows, "sums")
    found = _table(f"--shards {shards}" + (f" --spec {spec}" if spec else ""), device, *rows, "default,sums")
    assert len(found) == 2 * len(plain)
    wrong = {}
    for row, result in found.items():
        mesh, factor, dtype, _ = row.split("_")
        if _is_refused(shards, mesh, int(factor), dtype):
            is_right = "RX0490" in result.get("error", "")
        elif "PREMUL_SUM with Gloo" in result.get("error", ""):  # The script's own mesh raises this error too.
            is_right = _has_one_replica(shards, mesh)
        else:
            wanted = plain[f"{mesh}_{factor}_{dtype}_sums"]["gradients"]
            is_right = result.get("gradients") == pytest.approx(wanted, abs=TOLERANCES[dtype] * max(map(abs, wanted)))
            is_right &= result.get("has_plan") == bool(spec)
        if not is_right:
            wrong[row] = result.get("error") or result["gradients"][-1]
    assert not wrong, "\n".join(f"{row}: {value}" for row, value in wrong.items())
