"""Replaces FSDP2's all-reduce between the replicas by a plan.

Code belongs here if it gives a model of `fully_shard` its plan, with a named spec or in automatic mode. Start with
patch.py. The code that creates replicas for `--shards` is in relaxc/integrations/hsdp/.
"""
