"""Trains models of full size in a dry run of the mock GPU, and records the CUDA and NCCL calls of rank 0."""
