"""Supports DeepSpeed's ZeRO under `relaxc run --shards`.

ZeRO shards the model within each replica, and relaxc averages the gradients of the replicas. Begin with patch.py.

relaxc doesn't depend on DeepSpeed, so these modules import it only within functions. internals.py lists the private
names of DeepSpeed that they use.
"""
