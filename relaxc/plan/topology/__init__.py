"""Topologies: their edges in each round, their mixing matrices, and how fast they mix."""
