"""Does a whole job take as long as `relaxc predict` says for its steps?"""
