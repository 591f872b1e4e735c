"""Patches DDP and starts the runtime's build for `relaxc run`, and measures a script's steps for `relaxc predict`.

Code belongs here if these commands inject it into the script's processes. Start with startup/sitecustomize.py, which
each process imports first. The commands themselves are in relaxc/cli/.
"""
