"""Code that several benchmarks share: workers, models, data, result files, tables and plots."""
