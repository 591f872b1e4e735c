"""Trains with the Trainer of transformers on emulated hosts that fail, join, or differ in speed."""
