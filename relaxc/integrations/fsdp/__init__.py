"""Lets a plan take the place of FSDP2's all-reduce between the replicas."""
