"""How much time does relaxc itself cost: in a step, at the start of a run, and after an edit of a spec?"""
