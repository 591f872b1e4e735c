"""Support for editors: the language server of `relaxc lsp`, and the highlighting of specs."""
