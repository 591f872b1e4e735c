"""Process groups, and the handling of failed exchanges."""
