"""Wraps the private names of torch that relaxc needs, and checks the version of torch.

Each use of a private name belongs here, unless it is in relaxc/attach/ or relaxc/integrations/.
"""
