"""Counts the calls of a recording, and replays them with the rates of a real card. It needs no torch."""
