"""What does a plan cost on a GPU?"""
