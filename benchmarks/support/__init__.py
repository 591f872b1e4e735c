"""Code that several benchmarks share: workers, models, data, a trainer, result files, tables and plots."""
