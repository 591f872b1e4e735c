"""Runs a built plan on the tensors of one worker. Start with `Worker` in worker.py.

Code belongs here if it needs a running plan, but no particular framework. The hooks that call a `Worker` belong in
relaxc/attach/.

    worker.py              the events of a step, in their order
    base_worker.py         the worker's parts, and its start, restart and end
    checkpoint_saving.py   collects the plan's state for a checkpoint
    checkpoint_loading.py  resumes or restarts the plan after the script has loaded a checkpoint
"""
