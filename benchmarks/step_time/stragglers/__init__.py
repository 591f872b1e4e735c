"""How much does a slow worker hold up the others?"""
