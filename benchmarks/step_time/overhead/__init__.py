"""How much time does relaxc itself cost: at the start of a run, and after an edit of a spec?"""
