"""Defines the topologies of decentralized training: their edges, mixing matrices and spectral gaps.

A new topology belongs in registry.py.
"""
