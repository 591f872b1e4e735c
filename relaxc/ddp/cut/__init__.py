"""Serves a script that believes its shards span all ranks, after `--shards` has cut its flat mesh into replicas.

Such a script may give the replicas different weights (`equal_replicas`), load tensors that lie on its own mesh
(`loads`), or sum its local parts over all ranks (`local_parts`). It gets the right value or an error.
"""
