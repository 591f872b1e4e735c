"""Runs a plan under DeepSpeed's ZeRO, for `relaxc run --shards`. Each patch of DeepSpeed belongs here.

ZeRO shards the model within each replica, and relaxc averages the gradients of the replicas. Start with patch.py.

relaxc doesn't depend on DeepSpeed, so these modules import it lazily. internals.py lists the private names of
DeepSpeed that they use.
"""
