"""Runs one plan with one set of workers: `PlanRunner`, and the objects that live as long as it does."""
