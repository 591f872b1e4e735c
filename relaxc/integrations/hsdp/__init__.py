"""Checks an FSDP2 script that was written for a flat mesh, after `--shards` has split this mesh into replicas.

Such a script may give the replicas different weights (`equal_replicas`), or load tensors that lie on its own mesh
(`loads`). These modules repair such a mistake, or report it. `watch` patches torch to call them.
"""
