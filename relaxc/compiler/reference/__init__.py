"""The meaning of programs, as an interpreter in numpy that all other parts are compared with."""
