"""Compiles a spec into kernels and a manifest. pipeline.py has a function for each step.

Code belongs here if it needs the text or the program of a spec. Code that a running plan also needs belongs in
relaxc/plan/.

    the steps, in order   syntax/, check/, lowering/, analysis/, passes/, codegen/
    their data            spec/ before lowering, and ir/ after it
    the meaning           reference/ interprets a program, with the arithmetic of numerics/
"""
