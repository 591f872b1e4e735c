"""How much memory does a plan need on a GPU, when does the host wait for it, and how fast are its CUDA kernels?"""
