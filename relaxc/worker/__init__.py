"""Runs a built plan on the tensors of one worker. Start with `Worker` in worker.py.

Code belongs here if it needs a running plan, but no particular framework. The hooks that call a `Worker` belong in
relaxc/attach/.
"""
