"""Membership: which processes train together, while workers fail and others join."""
