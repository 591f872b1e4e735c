"""Gives public names to the private names of torch that relaxc needs, and checks the version of torch.

Outside of this folder, only relaxc/attach/ and relaxc/integrations/ may use a private name of torch.
"""
