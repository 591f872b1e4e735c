"""Checks relaxc on GPUs: fine-tunes a model with and without it, and writes one Markdown page."""
