"""Implements the language server of `relaxc lsp`, and the syntax highlighting of specs.

Editor features belong here, and the extension for VS Code is in editors/. Only server.py speaks the protocol.
"""
