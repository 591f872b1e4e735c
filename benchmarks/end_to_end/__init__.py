"""How soon does a run reach a loss, compared with the baselines?"""
