"""Runs a plan below torch's DistributedDataParallel, as its communication hook."""
