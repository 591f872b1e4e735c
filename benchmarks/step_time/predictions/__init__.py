"""How close are the predictions of `relaxc tune` to measured steps?"""
