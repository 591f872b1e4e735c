"""A spec with local steps compiles, although torch has renamed a part of its distributed checkpoints."""

import pytest
from families import FAMILIES
from forked_python import forked_python
from torchrun import output_of, start_command

SCRIPT = """
import sys
import torch.distributed.checkpoint as dcp
import relaxc
{}
for _ in range(2):
    relaxc.compile({!r})
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("renaming", "save"),
    [
        ("sys.modules['torch.distributed.checkpoint._async_process_executor'] = None", "a save in a subprocess of"),
        ("del dcp.default_planner.dedup_save_plans", "a save of"),
    ],
    ids=["module", "function"],
)
def test_compiling_warns_once_and_goes_on(renaming: str, save: str) -> None:
    output = output_of(start_command(*forked_python(), "-c", SCRIPT.format(renaming, FAMILIES["local"])))
    assert output.count("may mix the workers' replicas") == 1 and save in output, output
