"""How do the costs of a rank grow with the workers?"""
