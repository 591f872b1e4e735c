"""How much does a straggler hold up the others?"""
