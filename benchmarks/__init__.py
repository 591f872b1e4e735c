"""The benchmarks of relaxc. Without this file, an installed package of the same name would hide this folder."""
