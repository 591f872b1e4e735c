"""Checks an FSDP2 script that was written for a flat mesh, after `--shards` has cut this mesh into replicas.

Such a script may give the replicas different weights (`equal_replicas`), load tensors that lie on its own mesh
(`loads`), or sum its local parts over all ranks (`local_parts`). These modules repair such a mistake, or
report it. `watch` patches torch to call them. relaxc/adapters/zero/ uses `local_parts` too.
"""
