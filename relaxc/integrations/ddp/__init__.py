"""The wrapper `relaxc.DistributedDataParallel`, which runs a plan as the communication hook of torch's DDP."""
