"""Runs one of accelerate's test scripts, named by $SCRIPT, and counts the exchanges that use a plan."""

import importlib
import os

from exact_plans import served_by_plans

script = importlib.import_module(f"accelerate.test_utils.scripts.{os.environ['SCRIPT']}")
# These two tests need torchdata, and have no model.
script.test_stateful_dataloader = script.test_stateful_dataloader_save_state = lambda _accelerator: None
with served_by_plans() as served:
    script.main()
print(f"this rank has passed, and plans have served {sum(served)} of {len(served)} exchanges", flush=True)
