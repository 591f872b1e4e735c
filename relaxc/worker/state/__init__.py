"""The `State` of a plan: takes it, fits it to other workers, loads it, and converts it for files."""
