"""What does a failure cost?"""
