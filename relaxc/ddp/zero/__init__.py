"""Lets `relaxc run --shards` reach DeepSpeed's ZeRO: ZeRO shards within each replica, and a plan joins the replicas.

DeepSpeed is no dependency of relaxc, so these modules import it only within functions. seams.py lists the private
names of DeepSpeed that they use.
"""
