"""Trains for ever with DeepSpeed, for `relaxc predict`. HABITS has a stage, and words of engines.py."""

import os

import deepspeed
from engines import run_steps, start

stage, *words = os.environ["HABITS"].split()
deepspeed.init_distributed("gloo")
run_steps(start(int(stage), words), words, steps=10**9)
