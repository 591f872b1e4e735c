"""The study of Bagua (Gan et al. 2021), at a small scale. docs/studies/bagua.md shows its results."""
