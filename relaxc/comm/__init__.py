"""Connects the workers, and detects failed ones.

Process groups, the rendezvous, small collectives and the choice between Gloo and NCCL belong here. The exchanges of a
plan belong in relaxc/worker/, and the recovery from a failure in relaxc/elastic/.
"""
