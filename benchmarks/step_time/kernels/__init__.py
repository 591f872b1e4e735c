"""How fast are the generated CPU kernels?"""
