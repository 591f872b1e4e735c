"""Runs a plan as the communication hook of torch's DDP, in the wrapper `relaxc.DistributedDataParallel`.

Code belongs here if it depends on DDP's constructor or arguments. Start with models.py. The hook itself is in
relaxc/attach/ddp_hook.py.
"""
