"""Splits the flat mesh of an FSDP2 script into an HSDP mesh for `--shards`. Start with flat_mesh.py.

Code also belongs here if it repairs or reports a mistake that the split causes. The script may give the replicas
different weights (equal_replicas.py), or load tensors that lie on its own mesh (loads.py). FSDP may reduce wrongly on
the new mesh (reductions.py). watch.py patches torch to run these checks.
"""
