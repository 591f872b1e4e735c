"""Code that several benchmarks share: workers, models, data, result files, targets, tables and plots."""
