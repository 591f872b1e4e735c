"""How close are the predictions of `relaxc predict` to measured steps?"""
