"""Runs the programs of a plan, stage by stage."""
