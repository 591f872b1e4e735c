"""Gives the private names of torch a public name, for the folders outside of relaxc/adapters/.

Each folder may import these modules, which import nothing else of the adapters. ARCHITECTURE.md lists the names.
"""
