"""The `State` of a plan: takes it, fits it to other workers or another plan, loads it, and converts it for files."""
