"""Ranks plans by their time to a loss, for `compress = auto` and `relaxc tune`, and fits their buckets."""
