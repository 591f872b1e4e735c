"""Can relaxc reproduce the results of BAGUA and SwarmSGD?"""
