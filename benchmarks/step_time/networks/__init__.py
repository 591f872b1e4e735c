"""How much shorter does a step become on a slow or long link?"""
