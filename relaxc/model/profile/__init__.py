"""Profiles a model: how long an iteration takes, when each gradient is ready and when each weight is read.

The measurement belongs in measure.py, which needs torch. Its result belongs in profile.py, which is plain data.
"""
