"""Checkpoints, and the state that workers keep or take over when the members of a run change."""
