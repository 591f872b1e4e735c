"""How much shorter does a step become on a slow or long link, and how long does the start of a run take?"""
