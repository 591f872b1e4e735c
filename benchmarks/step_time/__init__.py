"""How long is a step, and what does relaxc add?"""
